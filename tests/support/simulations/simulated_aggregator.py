"""A simulated aggregator for planner tests: workers, shards, phases and iterations, without a process."""

from msgspec import structs

from backupsync import reasons
from backupsync.protocol.control_api import (
    SHARD_LOST,
    AggregatorStatus,
    AggregatorTiming,
    Desired,
    LiveSettings,
    MemberStatus,
    ShardSilence,
    ShardStatus,
)
from backupsync.reasons import Remark


class Aggregator:
    """The aggregator of one epoch."""

    def __init__(self, epoch: int, desired: Desired, iteration: int = 0) -> None:
        self.job, self.job_uid, self.epoch = "digits", "u", epoch
        self.desired = desired
        self.iteration = iteration
        self.total: int | None = None
        self.hang = self.standstill = None
        self.supervisors = ()
        self.left_out = 0
        self.timing: AggregatorTiming | None = None
        self.eta_seconds: float | None = None
        self.saved: int | None = None
        """Iteration of the newest checkpoint; None means the current iteration."""
        self.phase = "Joining"
        self.settings: LiveSettings | None = None
        self.trace_limit: int | None = None
        self.asynchronous = False
        self.fewest_workers = 0
        self.remarks: tuple[Remark, ...] = ()
        self.reason = self.message = self.evaluation_problem = ""
        self.suspension_problem = ""
        self.is_saving = False
        self.members: dict[tuple[int, int], MemberStatus] = {}
        self.floor: dict[int, int] = {}
        """The lowest admitted attempt of each rank; earlier ones are fenced for good."""
        self._raise_floor()
        self.shard_count = len(desired.shards)
        assert self.shard_count == len({shard.index for shard in desired.shards}), "launched during a move"
        self.shards: dict[tuple[int, int], ShardStatus] = {}
        self.retired: set[tuple[int, int]] = set()
        """Shards whose state has moved to a later attempt."""
        self.filled = not desired.shards
        self.refilling = False
        """The last iteration added a copy of a part."""
        self.silence: ShardSilence | None = None

    @property
    def silent_shards(self) -> tuple[tuple[int, int], ...]:
        """Those for which training waits."""
        return () if self.silence is None or self.silence.has_ended else self.silence.shards

    def await_shards(self, shards) -> None:
        """Stop training, since these silent shards have the last copy of some part."""
        number = 0 if self.silence is None else self.silence.number
        number += not self.silent_shards
        self.silence = ShardSilence(number=number, shards=tuple(sorted(shards)), seconds=10.0)

    def end_silence(self, seconds: float = 15.0) -> None:
        if self.silent_shards:
            self.silence = structs.replace(self.silence, seconds=seconds, has_ended=True)

    @property
    def wanted_shards(self) -> set[tuple[int, int]]:
        return {(shard.index, shard.attempt) for shard in self.desired.shards} - self.retired

    def holds(self, index: int, attempt: int) -> bool:
        """Whether training, or a checkpoint that is still to be written, depends on this shard."""
        shard = self.shards.get((index, attempt))
        training = self.phase in ("Joining", "Training") and self.reason != SHARD_LOST
        return training and shard is not None and shard.state in ("Live", "Leaving")

    def connect(self, index: int, attempt: int) -> bool:
        """Admit a shard, and fill all of them once every index has one."""
        if self.reason == SHARD_LOST:
            return True
        if (index, attempt) not in self.wanted_shards:
            return False
        self.shards.setdefault((index, attempt), ShardStatus(index=index, attempt=attempt, state="Waiting"))
        first = dict(sorted(self.shards, reverse=True))
        if not self.filled and len(first) == self.shard_count:
            self.filled = True
            for pair in first.items():
                self.change_shard(*pair, state="Live")
        return True

    def change_shard(self, index: int, attempt: int, **changes: object) -> None:
        self.shards[index, attempt] = structs.replace(self.shards[index, attempt], **changes)

    def lose_shard(self, index: int, attempt: int) -> None:
        if self.holds(index, attempt):
            self.change_shard(index, attempt, state="Lost")
            self.phase, self.reason, self.message = "Joining", SHARD_LOST, f"shard {index} is silent"
        elif self.reason != SHARD_LOST:
            self.shards.pop((index, attempt), None)

    def _move_shards(self) -> None:
        for index, attempt in [pair for pair, shard in self.shards.items() if shard.state == "Waiting"]:
            for old in [pair for pair in self.shards if pair[0] == index and pair[1] < attempt]:
                del self.shards[old]
                self.retired.add(old)
                self.change_shard(index, attempt, state="Live")

    @property
    def wanted(self) -> dict[tuple[int, int], bool]:
        """Rank and attempt of each desired member, and whether it is a candidate."""
        return {(m.rank, m.attempt): m.candidate for m in self.desired.members}

    def _raise_floor(self) -> None:
        for member in self.desired.members:
            if not member.candidate:
                self.floor[member.rank] = max(self.floor.get(member.rank, 0), member.attempt)

    def apply(self, desired: Desired) -> None:
        if desired.order <= self.desired.order:
            return
        self.desired = desired
        self.settings = desired.settings or self.settings
        if desired.outcome is not None:
            self.phase, self.reason, self.message = structs.astuple(desired.outcome)
        self._raise_floor()
        self.members = {pair: m for pair, m in self.members.items() if pair in self.wanted}
        for pair in self.shards.keys() - self.wanted_shards:
            self.lose_shard(*pair)

    def join(self, rank: int, attempt: int, start: int) -> bool:
        if (rank, attempt) not in self.wanted or attempt < self.floor.get(rank, 0):
            return False
        old = self.members.get((rank, attempt))
        if old is None or old.state == "Lost" or old.start < start:
            state = "Candidate" if self.wanted[rank, attempt] else "Live"
            commits = old.commits if old else 0
            self.members[rank, attempt] = MemberStatus(
                rank=rank, attempt=attempt, start=start, state=state, phase="compute", commits=commits
            )
        return True

    def lose(self, rank: int, attempt: int) -> None:
        """Mark the worker as lost, unless it is already fenced."""
        member = self.members.get((rank, attempt))
        if member is not None and member.state != "Fenced":
            self.members[rank, attempt] = structs.replace(member, state="Lost")

    @property
    def quorum(self) -> int:
        return min(self.fewest_workers or self.desired.workers, self.desired.workers)

    def train(self, iterations: int) -> None:
        self.refilling = False
        live = [pair for pair, m in self.members.items() if m.state in ("Live", "Candidate")]
        if self.phase not in ("Joining", "Training") or len(live) < self.quorum:
            return
        if not self.filled or self.reason == SHARD_LOST or self.silent_shards:
            return
        self._move_shards()
        self.phase = "Training"
        self.iteration += iterations
        for pair in live:
            member = self.members[pair]
            if member.state == "Fenced":  # just now, by its successor
                continue
            if member.state == "Candidate":
                self._promote(*pair)
            self.members[pair] = structs.replace(member, state="Live", commits=member.commits + iterations)

    def _promote(self, rank: int, attempt: int) -> None:
        self.floor[rank] = max(self.floor.get(rank, 0), attempt)
        for other, rival in self.members.items():
            if other[0] == rank and other[1] < attempt:
                self.members[other] = structs.replace(rival, state="Fenced")

    def status(self) -> AggregatorStatus:
        live = sum(member.state == "Live" for member in self.members.values())
        reason = self.reason
        message = self.message
        if self.phase == "Training" and not reason and self.quorum <= live < self.desired.workers:
            reason = reasons.REDISTRIBUTED
            message = f"{live} workers compute {self.desired.workers} mini-batches"
        return AggregatorStatus(
            job=self.job,
            uid=self.job_uid,
            epoch=self.epoch,
            phase=self.phase,
            reason=reason,
            message=message,
            settings=self.settings,
            trace_limit=self.trace_limit,
            applied=self.desired.order,
            required=1 if self.asynchronous else self.desired.workers,
            backups=self.desired.backup_workers,
            fewest_workers=min(self.fewest_workers, self.desired.workers),
            iteration=self.iteration,
            iterations_total=self.total,
            evaluation_problem=self.evaluation_problem,
            suspension_problem=self.suspension_problem,
            is_saving=self.is_saving,
            remarks=self.remarks,
            left_out=self.left_out,
            timing=self.timing,
            eta_seconds=self.eta_seconds,
            hang=self.hang,
            standstill=self.standstill,
            checkpoint_iteration=self.iteration if self.saved is None else self.saved,
            members=tuple(self.members.values()),
            supervisors=self.supervisors,
            shards=tuple(self.shards.values()),
            shard_silence=self.silence,
        )
