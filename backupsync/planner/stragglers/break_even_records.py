"""Brings the stored state of the break-even rule up to date: the price, the ranks, and the follow-ups."""

from collections.abc import Mapping
from statistics import median_low
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.planner.stragglers import break_even, break_even_messages
from backupsync.planner.stragglers.detection import Reading, place_of, required_slow_windows
from backupsync.planner.stragglers.diagnosis import Context
from backupsync.planner.stragglers.follow_ups import (
    FOLLOW_UP_BLOCKS,
    check_follow_up,
    examples_per_second,
    failure_event,
    gain_event,
    is_new_process,
    mark_of,
)
from backupsync.planner.stragglers.remediation import has_many_slow_nodes, most_slow_workers
from backupsync.planner.stragglers.remediation_history import MAX_NODES, with_suspicion, with_suspicions
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.types import (
    Event,
    FollowUp,
    MemberView,
    RankRecord,
    Remediation,
    RoomWait,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.spec.stragglers import StragglerMode

BREAKER_BLOCKS: Final = 5
"""How long the breaker stays open. The slow workers do not all recover in the same block, and the last ones
would otherwise be replaced.
"""
STANDS_OUT: Final = 1.15
"""While the breaker is open, a worker is replaced only at this multiple of the slow workers' median slowdown.
In a small job, one unusually fast machine makes all the others look slow.
"""
ANOTHER_FAULT: Final = 1.15
"""A new pod that is slower than the old one by this factor has a fault of its own, and not a slowness that
follows the worker. Even the old node would then be better.
"""
COLD_CACHE_SECONDS: Final = 600.0
"""How long a new pod may load data slowly, as it fills its node's caches, before it counts as failed."""


class BreakEvenRecords:
    """Updates a working copy of a job's straggler history during one assessment by the break-even rule.

    Call `update_ranks` before `update_job`. It changes none of its inputs, and `history` and `events` are its
    only results. A later reconcile may assess the same samples again, so each block must be counted only
    once.
    """

    def __init__(self, ctx: Context, samples: Samples, history: StragglerHistory) -> None:
        self.events: list[Event] = []
        self.samples = samples
        self.readings = {reading.member.rank: reading for reading in ctx.readings}
        self.slow_workers = {
            worker.rank: worker
            for worker in samples.slow_workers
            if worker.rank in self.readings and self.readings[worker.rank].member.attempt == worker.attempt
        }
        """By rank, the current workers that the aggregator finds slow."""
        groups = break_even.replaced_together(ctx.job, list(self.slow_workers.values()))
        self.shared_lost_seconds: dict[int, float] = {}
        """By rank, a slow worker's lost time together with those that would be replaced with it."""
        for group in groups:
            lost_seconds = sum(worker.lost_seconds for worker in group)
            self.shared_lost_seconds |= {worker.rank: lost_seconds for worker in group}
        self.ranks = {record.rank: record for record in history.ranks}
        self.follow_ups = {follow_up.rank: follow_up for follow_up in history.break_even.follow_ups}
        self._ctx = ctx
        self._history = history
        slowdowns = [worker.slowdown for worker in self.slow_workers.values()]
        self._typical_slowdown = median_low(slowdowns) if slowdowns else 1.0

        block = (samples.epoch, samples.blocks)
        last_block = history.break_even.block
        # A new aggregator first exports the losses from its checkpoint, which may be long out of date.
        is_same_aggregator = last_block[0] in (0, samples.epoch)
        self.is_new_block = is_same_aggregator and bool(samples.blocks) and block != last_block
        self._state = structs.replace(history.break_even, block=block)

    @property
    def history(self) -> StragglerHistory:
        """The job's record of slow workers and their replacements, with this object's updates so far."""
        follow_ups = tuple(self.follow_ups[rank] for rank in sorted(self.follow_ups))
        return structs.replace(
            self._history,
            ranks=tuple(self.ranks[rank] for rank in sorted(self.ranks)),
            break_even=structs.replace(self._state, follow_ups=follow_ups),
        )

    @property
    def context(self) -> Context:
        """The inputs for choosing a remediation, with the updated records and lost times."""
        return structs.replace(self._ctx, records=self.ranks, lost_seconds=self.shared_lost_seconds)

    @property
    def price(self) -> float:
        """The seconds of training time that the job's next replacement of a slow pod is assumed to cost."""
        return self._state.price

    def update_ranks(self) -> None:
        """Update the price, the follow-ups, and which ranks are stragglers."""
        self._update_price()
        for follow_up in list(self.follow_ups.values()):
            self._check(follow_up)
        for reading in self.readings.values():
            self._update_record(reading)

    def update_job(self, stored: StragglerHistory, verdicts: Mapping[int, WorkerHealth]) -> None:
        """Announce new stragglers, and update the suspected nodes and the breaker."""
        earlier_stragglers = {record.rank for record in stored.ranks if record.straggler}
        stragglers = {rank for rank in verdicts if self.ranks[rank].straggler}
        for rank in sorted(stragglers):
            self._announce(rank, verdicts[rank])
        self._update_mark(is_same=stragglers == earlier_stragglers, any_slow=bool(stragglers))
        self._end_needless_wait()
        if self.is_new_block:
            self._update_breaker()
            self._update_missed_saving()
        self._history = with_suspicions(self._ctx.job, stored, self.history, self._ctx.now, verdicts)

    def begin_follow_ups(self, remedy: Remediation, history: StragglerHistory) -> None:
        """Start to watch whether `remedy` helps. `history` must record it, and becomes the working copy."""
        self._history = history
        self.ranks = {record.rank: record for record in history.ranks}
        for rank in (remedy.rank, *remedy.others):
            reading = self.readings[rank]
            self.ranks[rank] = self._with_place(self.ranks[rank], reading.member)
            self.follow_ups[rank] = FollowUp(
                kind="Restart" if remedy.kind == "Restart" else "Surge",
                rank=rank,
                attempt=reading.member.attempt,
                start=reading.start,
                node=reading.member.node,
                at=self._ctx.now,
                by_thresholds=rank not in self.slow_workers,
                cause=self._cause(rank),
                slowdown=self._slowdown(rank),
                examples_per_second=examples_per_second(self._state.slow_since, self.samples),
            )

    def exceeds_thresholds(self, rank: int) -> bool:
        """Whether the rank's current process is a straggler by its step times alone."""
        record = self.ranks.get(rank)
        if record is None or not self.readings[rank].is_process_of(record):
            return False
        return record.straggler and record.streak >= required_slow_windows(self._ctx.window, record)

    def is_one_of_many(self, rank: int) -> bool:
        """Whether too many workers are slow at once, and this one is not clearly slower than the rest."""
        return bool(self._state.breaker_blocks) and self._slowdown(rank) < STANDS_OUT * self._typical_slowdown

    def is_being_measured(self, rank: int) -> bool:
        """Whether a slow rank was restarted or replaced, and it is not yet known whether that helped."""
        follow_up = self.follow_ups.get(rank)
        return follow_up is not None and is_new_process(follow_up, self.readings[rank].member)

    def misses_saving(self) -> bool:
        """Whether the job would replace slow workers, and so save time, if only its mode were Enforce."""
        job = self._ctx.job
        if job.why_no_action or job.paused or job.oversubscribed or self._state.breaker_blocks:
            return False
        return self._ctx.spec.mode is not StragglerMode.ENFORCE

    def _stays_slow(self, rank: int) -> bool:
        worker = self.slow_workers.get(rank)
        return self.exceeds_thresholds(rank) or (worker is not None and break_even.is_lasting(worker))

    def _stays_slow_after_start(self, rank: int) -> bool:
        worker = self.slow_workers.get(rank)
        may_fill_cache = worker is not None and worker.cause == "data" and worker.seconds < COLD_CACHE_SECONDS
        return self._stays_slow(rank) and not may_fill_cache

    def _cause(self, rank: int) -> str:
        worker = self.slow_workers.get(rank)
        return "" if worker is None else worker.cause

    def _slowdown(self, rank: int) -> float:
        measure = self._ctx.measure(rank)
        by_thresholds = measure.ratio if measure is not None and measure.slow else 1.0
        return max(by_thresholds, self.slow_workers.get(rank, SlowWorker()).slowdown)

    def _update_price(self) -> None:
        spec = self._ctx.spec
        failures = tuple(at for at in self._state.failures if self._ctx.now - at < spec.budget.period_seconds)
        price = break_even.move_price(spec.replacement_seconds, self._ctx.job.pause_seconds, len(failures))
        self._state = structs.replace(self._state, failures=failures, price=price)

    def _check(self, follow_up: FollowUp) -> None:
        rank = follow_up.rank
        reading = self.readings.get(rank)
        if reading is None and rank < self._ctx.job.workers + self._ctx.job.backups:
            return  # its next process does not exist yet
        successors = self._successors(follow_up)
        result = check_follow_up(
            follow_up,
            None if reading is None else reading.member,
            self.samples,
            self._history,
            is_slow=any(self._may_be_slow(successor, follow_up) for successor in successors),
            stays_slow=any(map(self._stays_slow_after_start, successors)),
        )
        del self.follow_ups[rank]
        if result.pending is not None:
            self.follow_ups[rank] = result.pending
        elif result.helped:
            if rank in self.ranks:
                self._suspect_again(self.ranks[rank])
                self.ranks[rank] = _recovered(self.ranks[rank])
            self._state = structs.replace(self._state, failures=())
            self._update_price()
            self.events.append(gain_event(follow_up, self.samples))
        elif result.helped is not None:
            if follow_up.kind == "Surge":
                self._note_failed_replacement(follow_up)
            self.events.append(failure_event(follow_up, self.price))

    def _may_be_slow(self, rank: int, follow_up: FollowUp) -> bool:
        if rank in self.slow_workers:
            return True
        if not follow_up.by_thresholds or len(self.readings) <= self._ctx.spec.minimum_peers:
            return False
        measure = self._ctx.measure(rank)
        return measure is None or measure.slow

    def _successors(self, follow_up: FollowUp) -> list[int]:
        job = self._ctx.job
        # In a queued job, the other workers on that node are only waiting for their turn.
        may_inherit = job.restarts_all and not job.is_queued and bool(follow_up.node)
        return [
            rank
            for rank, reading in self.readings.items()
            if rank == follow_up.rank or (may_inherit and reading.member.node == follow_up.node)
        ]

    def _note_failed_replacement(self, follow_up: FollowUp) -> None:
        now = self._ctx.now
        if all(at <= follow_up.at for at in self._state.failures):  # those replaced together count once
            self._state = structs.replace(self._state, failures=(*self._state.failures, now))
        self._update_price()
        record = self.ranks.get(follow_up.rank)
        place = place_of(self._ctx.job, self.readings[follow_up.rank].member)
        is_alike = self._slowdown(follow_up.rank) <= ANOTHER_FAULT * follow_up.slowdown
        causes = {self._cause(follow_up.rank), follow_up.cause} - {""}
        if record is None or not is_alike or len(causes) > 1 or not self._stays_slow(follow_up.rank):
            return
        places = tuple(dict.fromkeys(filter(None, (*record.places, place))))[-MAX_NODES:]
        self.ranks[record.rank] = structs.replace(
            record, places=places, useless_moves=record.useless_moves + 1
        )

    def _suspect_again(self, record: RankRecord) -> None:
        """Suspect a rank's earlier nodes again, which were cleared when it seemed to be slow everywhere."""
        if len(record.places) < 2 or not self._ctx.job.nodes_known:
            return
        fast_node = self.readings[record.rank].member.node
        evidence = f"worker {record.rank} was slow, and is fast on {fast_node}"
        for node in record.places:
            if node != fast_node:
                self._history = with_suspicion(self._history, node, self._ctx.now, evidence=evidence)

    def _update_record(self, reading: Reading) -> None:
        member = reading.member
        rank = member.rank
        record = self.ranks.get(rank) or RankRecord(rank=rank, attempt=member.attempt, start=reading.start)
        worker = self.slow_workers.get(rank)
        follow_up = self.follow_ups.get(rank)
        is_straggler = self.exceeds_thresholds(rank) or (worker is not None and worker.is_confirmed)
        if record.straggler != is_straggler:
            record = structs.replace(record, straggler=is_straggler)
        if worker is not None or is_straggler or follow_up is not None:
            record = structs.replace(record, fast_blocks=0)
            if follow_up is None and self._stays_slow(rank) and not self.is_one_of_many(rank):
                record = self._with_place(record, member)
        elif (record.places or record.told) and self.is_new_block and member.ready:
            record = self._count_fast_block(record)
        is_measured = record.attempt == member.attempt and record.warm > self._ctx.spec.warm_up_windows
        if is_measured and worker is None and not record.straggler and not record.was_fast:
            record = structs.replace(record, was_fast=True)
        self.ranks[rank] = record

    def _count_fast_block(self, record: RankRecord) -> RankRecord:
        """Count one more block at normal speed. The last of `FOLLOW_UP_BLOCKS` completes the recovery."""
        if record.fast_blocks + 1 < FOLLOW_UP_BLOCKS:
            return structs.replace(record, fast_blocks=record.fast_blocks + 1)
        message = f"{break_even_messages.name_worker(self.readings[record.rank].member)} is no longer slow"
        self.events.append(Event(kind="Normal", reason=reasons.STRAGGLER_RECOVERED, message=message))
        return _recovered(record)

    def _announce(self, rank: int, verdict: WorkerHealth) -> None:
        record = self.ranks[rank]
        if reasons.STRAGGLER_DETECTED not in record.told:
            self.ranks[rank] = structs.replace(record, told=(*record.told, reasons.STRAGGLER_DETECTED))
            self.events.append(
                break_even_messages.detected_event(self.readings[rank].member, verdict, self.price)
            )

    def _with_place(self, record: RankRecord, member: MemberView) -> RankRecord:
        """Note the node on which a rank is slow, unless a useless replacement has left several on record."""
        place = place_of(self._ctx.job, member)
        if not place or place in record.places or len(record.places) > 1:
            return record
        return structs.replace(record, places=(place,))

    def _update_mark(self, *, is_same: bool, any_slow: bool) -> None:
        """Mark the progress at each change of the stragglers, from which their throughput is measured."""
        mark = self._state.slow_since
        if not any_slow:
            mark = None
        elif mark is None or mark.epoch != self.samples.epoch or not is_same:
            mark = mark_of(self.samples)
        self._state = structs.replace(self._state, slow_since=mark)

    def _end_needless_wait(self) -> None:
        has_stragglers = any(record.told for record in self.ranks.values())
        is_enforcing = self._ctx.spec.mode is StragglerMode.ENFORCE and not self._ctx.job.paused
        if self._history.under_way is None and not (has_stragglers and is_enforcing):
            self._state = structs.replace(self._state, room_wait=RoomWait())

    def _update_breaker(self) -> None:
        spec = self._ctx.spec
        job = self._ctx.job
        confirmed = [rank for rank, worker in self.slow_workers.items() if worker.is_confirmed]
        was_open = self._state.breaker_blocks > 0
        has_many_workers = len(confirmed) > most_slow_workers(spec, job)
        has_too_many = has_many_workers and has_many_slow_nodes(spec, job, confirmed)
        blocks = BREAKER_BLOCKS if has_too_many else max(0, self._state.breaker_blocks - 1)
        self._state = structs.replace(self._state, breaker_blocks=blocks)
        if has_too_many and not was_open and not self._history.breaker_open:
            self.events.append(break_even_messages.too_many_slow_event(len(confirmed), len(self.readings)))

    def _update_missed_saving(self) -> None:
        if not self.misses_saving():
            return
        saving = break_even.missed_saving(self._ctx.job, list(self.slow_workers.values()), self.price)
        self._state = structs.replace(self._state, missed_saving=max(self._state.missed_saving, saving))


def _recovered(record: RankRecord) -> RankRecord:
    return structs.replace(
        record,
        straggler=False,
        urgent=False,
        calm=0,
        fast_blocks=0,
        restarted=False,
        places=(),
        useless_moves=0,
        told=(),
    )
