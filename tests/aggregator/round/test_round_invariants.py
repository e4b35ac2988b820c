"""The round's invariants and liveness under arbitrary events in arbitrary order.

The ledger checks after every event: at most one gradient per rank and iteration unless it is redistributed,
none stale or partial, exactly N mini-batches unless the trace records why, one outcome per ticket, no ticket
assigned twice, and no effect after the end. The round must also always be able to make progress. Of a sharded
stream, no mini-batch is trained on twice, or passed over without a cause, also by a job that resumes.
"""

from collections import Counter

from hypothesis import HealthCheck, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from hypothesis_examples import examples
from msgspec import UNSET

from backupsync.protocol.wire.messages import DataShard, DataShardBatch
from backupsync.trace import Noticed
from backupsync_aggregator.round import MemberId, Origin, events

from .round_dsl import Job

RANKS = st.integers(0, 4)


class HostileWorld(RuleBasedStateMachine):
    """Workers, a backend and a clock that act arbitrarily."""

    job: Job

    @initialize(
        mode=st.sampled_from(["BackupSync", "BackupSync", "Sync", "Async"]),
        workers=st.integers(1, 4),
        backups=st.integers(0, 2),
        policy=st.sampled_from(["Wait", "Shrink", "Fail", "Redistribute", "Redistribute"]),
        requeue=st.sampled_from(["Discard", "Requeue", None]),
        ends=st.sampled_from([{"iterations": 12}, {"examples": 90}, {"epochs": 1}, {"iterations": 1000}]),
        batches=st.one_of(st.none(), st.integers(0, 40)),
        evaluates=st.integers(0, 2),
        keeps_best=st.booleans(),
        origin=st.sampled_from([Origin(), Origin(iteration=3, examples=24, next_ticket=9, returned=(4, 7))]),
        everyone=st.booleans(),
        waits=st.booleans(),
        mobility=st.sampled_from([None, None, None, "movable", "movable", "no-state"]),
        loaders=st.integers(0, 2),
    )
    def begin(
        self,
        mode,
        workers,
        backups,
        policy,
        requeue,
        ends,
        batches,
        evaluates,
        keeps_best,
        origin,
        everyone,
        waits,
        mobility,
        loaders,
    ):
        backups = backups if mode == "BackupSync" else 0
        batches = batches if mobility is None else None
        policy = "Wait" if (mode, policy) == ("Async", "Redistribute") else policy
        aggregation = {
            "belowQuorum": {"policy": policy, "deadlineSeconds": 20},
            "droppedBatches": requeue,
            "nonFiniteLimit": 4,
            "adaptiveWait": waits and mode != "Async",
        }
        if mode == "Async":
            aggregation["maxStaleness"] = 3
        evaluation = {"everyIterations": evaluates, "deadlineSeconds": None if keeps_best else 15}
        best = {"metric": "loss", "direction": "Minimize"} if keeps_best and evaluates else None
        self.job = Job(
            workers,
            backups,
            mode=mode,
            aggregation=aggregation,
            training={**ends, "evaluation": evaluation, "loader": {"workers": loaders}},
            checkpoint={"best": best},
            origin=origin,
            dataset_length=(4 * batches - 1 if batches else None) if policy == "Redistribute" else UNSET,
            mobility=mobility,
        )
        self.attempts = Counter(dict.fromkeys(range(10), 1))
        self.wanted = {MemberId(rank, 1): False for rank in range(workers + backups)}
        self.starts: Counter[MemberId] = Counter()
        self.job.on(events.DataLength(batches))
        self.limit = batches if "epochs" in ends else None
        if everyone:
            self.job.enter(*self.wanted)

    # ---- workers -------------------------------------------------------------------------------------

    @rule(rank=RANKS, again=st.booleans())
    def join(self, rank, again):
        member = MemberId(rank, self.attempts[rank])
        self.starts[member] += not again
        self.job.join(member, self.starts[member])
        self.job.ready(member, -1)

    @rule(rank=RANKS, attempt=st.integers(1, 3))
    def join_as_somebody_else(self, rank, attempt):
        self.job.join((rank, attempt))

    @precondition(lambda self: self.live())
    @rule(data=st.data())
    def leave(self, data):
        self.job.leave(data.draw(st.sampled_from(self.live())))

    @precondition(lambda self: self.live())
    @rule(data=st.data(), holds=st.integers(-1, 3))
    def ready(self, data, holds):
        self.job.ready(data.draw(st.sampled_from(self.live())), holds)

    @precondition(lambda self: self.computing())
    @rule(data=st.data(), rounds=st.integers(1, 3))
    def everyone_works(self, data, rounds):
        """Run without faults for a while, in any order."""
        for _ in range(rounds):
            for member in data.draw(st.permutations(self.computing())):
                if self.job.round.members[member].assignment:
                    self.job.push(member)

    @precondition(lambda self: self.computing())
    @rule(data=st.data(), how=st.sampled_from(["commit", "push", "push"]))
    def gradient(self, data, how):
        getattr(self.job, how)(data.draw(st.sampled_from(self.computing())))

    @precondition(lambda self: self.computing())
    @rule(
        data=st.data(),
        wrong=st.sampled_from([{"finite": False}, {"whole": False}, {"examples": 0}, {"scale": 7.0}]),
    )
    def broken_gradient(self, data, wrong):
        self.job.commit(data.draw(st.sampled_from(self.computing())), **wrong)

    @precondition(lambda self: self.job.assignments)
    @rule(
        data=st.data(),
        what=st.sampled_from(["epoch", "attempt", "ticket", "iteration"]),
        by=st.integers(1, 3),
    )
    def forged_gradient(self, data, what, by):
        who = data.draw(st.sampled_from(sorted(self.job.assignments)))
        assign = self.job.assignments[who]
        true = {"epoch": 1, "attempt": who.attempt, "ticket": assign.ticket, "iteration": assign.iteration}
        self.job.commit(who, **{what: true[what] + by})

    @precondition(lambda self: self.job.assignments)
    @rule(data=st.data())
    def gradient_of_the_last_ticket_whether_answered_or_not(self, data):
        self.job.commit(data.draw(st.sampled_from(sorted(self.job.assignments))))

    @precondition(lambda self: self.job.assignments)
    @rule(data=st.data())
    def abandon(self, data):
        self.job.abandon(data.draw(st.sampled_from(sorted(self.job.assignments))))

    @precondition(lambda self: self.computing())
    @rule(data=st.data(), how=st.sampled_from([{"unreadable": "ValueError: no"}, {"repeat": True}]))
    def give_up(self, data, how):
        who = data.draw(st.sampled_from(self.computing()))
        own = self.job.assignments[who]
        self.job.on(events.BatchAbandoned(who, own.iteration, own.ticket, **how))

    @precondition(lambda self: self.computing())
    @rule(size=st.integers(0, 2), remaining=st.sampled_from([None, 0.0, 1.0, 100.0]))
    def announce(self, size, remaining):
        for who in self.computing():
            own = self.job.assignments[who]
            self.job.on(events.Progress(who, own.iteration, own.ticket, size * who.rank, remaining))

    @precondition(lambda self: self.computing() and self.job.now > 30)
    @rule(data=st.data())
    def exhaust(self, data):
        self.job.exhaust(data.draw(st.sampled_from(self.computing())))

    @precondition(lambda self: self.evaluating())
    @rule(answer=st.sampled_from([{"loss": 1.0}, {"error": "no"}, {}]))
    def evaluated(self, answer):
        self.job.evaluated(self.evaluating()[0].rank, **answer)

    @precondition(lambda self: self.live() and self.job.now > 20)
    @rule(data=st.data())
    def finished(self, data):
        """A program ends the job, in any worker state; the request may arrive twice."""
        who = data.draw(st.sampled_from(self.live()))
        self.job.finished(who)
        assert self.job.round.phase not in ("Joining", "Training")
        self.job.finished(who)

    # ---- backend and clock ---------------------------------------------------------------------------

    @rule(seconds=st.sampled_from([0.1, 1.0, 6.0, 25.0]), silent=st.sets(RANKS, max_size=2))
    def time_passes(self, seconds, silent):
        self.job.tick(seconds, [member for member in self.live() if member.rank in silent])

    @rule(workers=st.integers(1, 4), backups=st.integers(0, 1))
    def resize(self, workers, backups):
        backups = backups if self.job.spec.aggregation.mode == "BackupSync" else 0
        ranks = range(workers + backups)
        kept = {m: c for m, c in self.wanted.items() if m.rank in ranks}
        new = {MemberId(r, self.attempts[r]): False for r in ranks if r not in {m.rank for m in kept}}
        self.wanted = kept | new
        self.desire(workers, backups)

    @precondition(lambda self: self.job.spec.aggregation.mode == "BackupSync" and self.job.ledger.began)
    @rule(backups=st.integers(0, 2))
    def choose(self, backups):
        machines = self.job.desired.workers + self.job.desired.backup_workers
        self.job.on(events.SplitChosen(max(1, machines - backups), machines))

    @precondition(lambda self: self.wanted)
    @rule(data=st.data(), beside=st.booleans())
    def replace(self, data, beside):
        rank = data.draw(st.sampled_from(sorted({m.rank for m in self.wanted})))
        self.attempts[rank] += 1
        if not beside:
            self.wanted = {m: c for m, c in self.wanted.items() if m.rank != rank}
        self.wanted[MemberId(rank, self.attempts[rank])] = beside
        self.desire()

    @precondition(lambda self: any(self.wanted.values()))
    @rule(promoted=st.booleans())
    def settle_candidates(self, promoted):
        """The backend promotes its candidates, or withdraws them."""
        ranks = {m.rank for m, candidate in self.wanted.items() if candidate}
        newest = {m: False for m in self.wanted if m.attempt == self.attempts[m.rank]}
        self.wanted = {
            m: c for m, c in self.wanted.items() if not (c if not promoted else m.rank in ranks)
        } | (newest if promoted else {})
        self.desire()

    @precondition(lambda self: self.live())
    @rule(data=st.data())
    def restart(self, data):
        who = data.draw(st.sampled_from(self.live()))
        self.job.ask(restart=(who,))

    @precondition(lambda self: self.job.now > 20)
    @rule(suspend=st.booleans(), stop=st.sampled_from([False, False, True]))
    def suspend_or_stop(self, suspend, stop):
        self.job.ask(suspend=suspend, stop=stop)

    # ---- invariants ----------------------------------------------------------------------------------

    @invariant()
    def live_is_the_number_of_ranks_with_a_live_member(self):
        assert self.job.round.live == len({m.rank for m in self.live()})

    @invariant()
    def assignments_are_those_without_an_outcome(self):
        held = {m: view.assignment[:2] for m, view in self.job.round.members.items() if view.assignment}
        assert held == {m: (a.iteration, a.ticket) for m, a in self.job.ledger.open.items()}

    @invariant()
    def no_ticket_is_lost_to_a_successor(self):
        returned = self.job.unfinished
        assert len(set(returned)) == len(returned)
        assert not set(returned) & self.job.ledger.spent
        computed = {a.ticket for a in self.job.ledger.open.values() if not a.batches}
        if self.job.spec.aggregation.redistributes:  # another worker may have found a silent one's faulty
            computed -= self.job.ledger.lost
        assert computed - self.job.ledger.spent <= set(returned)
        allocated = range(self.job.origin.next_ticket, self.job.round.next_ticket)
        missing = set(allocated) - set(returned) - self.job.ledger.spent - self.job.ledger.lost
        assert not {t for t in missing if self.limit is None or t < self.limit}

    @precondition(lambda self: self.job.mobility and not self.job.origin.next_ticket)
    @invariant()
    def a_checkpoint_has_finished_only_the_mini_batches_of_data_shards_that_were_applied_or_given_up(self):
        job = self.job
        if any(line.reason == "DataChanged" for line in job.emitted.lines(Noticed)):
            return
        stream = job.round.saved().stream
        finished = {
            DataShardBatch(DataShard(index, stream.total), number)
            for index, shard in stream.shards.items()
            for number in (*range(shard.position), *shard.finished)
        }
        applied = {batch for batch in job.ledger.trained_batches if batch.shard.total == stream.total}
        assert applied <= finished
        given_up = job.ledger.lost - job.ledger.spent - set(job.unfinished)
        assert finished - applied <= {job.ledger.shard_batches.get(ticket) for ticket in given_up}

    @invariant()
    def enough_live_workers_always_make_progress(self):
        enough = self.job.round.fewest_workers or self.job.round.required
        # Data shards that cannot move wait for their own workers.
        is_any_enough = self.job.mobility != "no-state"
        if self.job.round.phase == "Training" and self.job.round.live >= enough and is_any_enough:
            assert progresses(self.job), "enough workers are live, but the job makes no progress"

    @invariant()
    def once_everyone_who_is_desired_has_come_there_is_progress(self):
        job = self.job.fork()
        for desired in job.desired.members:
            member = MemberId(desired.rank, desired.attempt)
            if member not in self.live():
                job.join(member, self.starts[member] + 1)
        if job.round.live >= job.desired.workers:
            assert progresses(job), "all workers are live, but the job makes no progress"

    def live(self):
        return sorted(m for m, view in self.job.round.members.items() if view.state in ("Live", "Candidate"))

    def computing(self):
        return sorted(m for m, view in self.job.round.members.items() if view.assignment)

    def evaluating(self):
        return sorted(m for m, view in self.job.round.members.items() if view.evaluating and m.attempt == 1)

    def desire(self, workers=None, backups=None):
        job = self.job
        candidates = [m for m, candidate in self.wanted.items() if candidate]
        job.scale(
            job.desired.workers if workers is None else workers,
            job.desired.backup_workers if backups is None else backups,
            self.wanted,
            candidates=candidates,
        )


def progresses(job: Job) -> bool:
    """Let every live worker do its work in turn, on a copy: does the iteration complete, or the job end?"""
    job = job.fork()
    before = job.round.iteration
    for _ in range(12):
        for member, view in job.round.members.items():
            if view.state not in ("Live", "Candidate"):
                continue
            if view.evaluating:
                evaluated = job.round._state.evaluations.iteration  # a resumed job repeats an earlier one
                job.on(events.EvaluationDone(member, evaluated, {}, 0.0, "aborted"))
            if view.assignment:
                job.commit(member)
            job.ready(member)
            if job.round.iteration > before or job.round.phase not in ("Joining", "Training"):
                return True
        job.tick(3.0)
    note(f"stuck: {job.round.phase} {job.round.reason} {job.round.message} {job.round.members}")
    return False


TestHostileWorld = HostileWorld.TestCase
TestHostileWorld.settings = settings(
    max_examples=examples(150),
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
