"""In virtual time the round's decisions do not depend on the timing of the real processes."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from backupsync import reasons
from backupsync.inject import Profile
from backupsync.protocol.wire.messages import Commit, Outcome
from backupsync.trace import Ended, Evaluation, Gradient, Iteration, Noticed
from backupsync_aggregator.round import MemberId, Origin, VirtualRound, effects, events

from ..round_dsl import Effects, spec_of

SLOW = {"kind": "Persistent", "factor": 2.5, "ranks": [2]}
SCATTER = {"kind": "Exponential", "mean": 1.0}


class Bench:
    """Fake executor and processes that answer in random order, and hold gradients until their outcome."""

    def __init__(
        self, spec, rules=(), processes=2, *, order_seed=0, crashes=0.0, length=None, end=None, bad=()
    ):
        profile = Profile.model_validate({"stepSeconds": 1.0, "rules": list(rules)})
        self.round = VirtualRound(spec, Origin(), profile, processes, 0.0)
        self.lines, self.doing, self.held, self.version = [], {}, set(), 0
        self.end, self.bad = end, bad
        draw = random.Random(order_seed)
        self.feed(events.DataLength(length))
        away = [MemberId(rank, 1) for rank in range(processes)]
        while not self.of(Ended):
            assert away or self.doing, "the job hangs"
            who = draw.choice([*away, *self.doing])
            if who in away:
                away.remove(who)
                self.feed(events.MemberJoined(who, 0))
            elif draw.random() < crashes:
                del self.doing[who]
                away.append(MemberId(who.rank, who.attempt + 1))
                self.feed(events.MemberLeft(who, "crashed"))
                continue
            else:
                self.feed(self.answer(self.doing.pop(who)))
            self.feed(events.MemberReady(who, -1, length))

    def of(self, kind):
        return [line for line in self.lines if isinstance(line, kind)]

    def answer(self, asked):
        who = asked.member
        if isinstance(asked, effects.Evaluate):
            return events.EvaluationDone(who, asked.iteration, {"score": 1.0}, random.random(), None)
        if self.end is not None and asked.ticket >= self.end:
            return events.DataExhausted(who, asked.iteration, asked.ticket)
        assert (who, asked.ticket) not in self.held
        self.held.add((who, asked.ticket))
        commit = Commit(1, who.attempt, asked.iteration, asked.ticket, 1.0, 4, True, 1.0, float(asked.ticket))
        return events.Committed(who, commit, whole=True, finite=asked.ticket not in self.bad)

    def feed(self, event):
        for effect in self.round.on(event, random.random()):
            match effect:
                case effects.AssignTicket() | effects.Evaluate():
                    assert effect.member not in self.doing
                    assert effect.iteration == self.version, "its parameters are gone"
                    self.doing[effect.member] = effect
                case effects.SendOutcome() if effect.outcome is not Outcome.ACCEPTED:
                    self.held.remove((effect.member, effect.ticket))
                case effects.Apply():
                    self.version += 1
                    for part in effect.contributions:
                        self.held.remove((part.member, part.ticket))
                case effects.Record(line):
                    self.lines.append(line)


@pytest.mark.parametrize(("workers", "seconds"), [(3, 2.5), (2, 1.0)])
def test_an_iteration_takes_as_long_as_its_nth_gradient(workers, seconds):
    bench = Bench(spec_of(workers=workers, backups=3 - workers, training={"iterations": 20}), [SLOW])
    assert [line.seconds for line in bench.of(Iteration)] == [seconds] * 20
    assert bench.round.now == 20 * seconds


def test_a_late_worker_abandons_at_the_update_unless_its_ticket_runs_to_the_end():
    bench = Bench(spec_of(workers=2, backups=1, training={"iterations": 40}), [SLOW])
    late = [line for line in bench.of(Gradient) if line.rank == 2 and line.reason != "ended"]
    assert {(line.reason, line.busy_seconds) for line in late if line.to_the_end} == {("late", 2.5)}
    assert {line.reason for line in late if not line.to_the_end} == {"abandoned"}
    assert max(line.busy_seconds for line in late if not line.to_the_end) == 1.0
    assert not bench.held


def test_the_end_of_a_stream_costs_no_time():
    assert Bench(spec_of(workers=32, training={"epochs": 1}), end=120).round.now == 4.0


def test_equal_asynchronous_workers_are_stale_by_all_the_others():
    bench = Bench(spec_of("Async", workers=10, training={"iterations": 50}))
    applied = [line for line in bench.of(Gradient) if line.outcome == "accepted"]
    assert {line.applied_at - line.iteration for line in applied[10:]} == {9}
    assert bench.round.now == 5.0


@given(
    mode=st.sampled_from(["BackupSync", "Async"]),
    workers=st.integers(1, 5),
    backups=st.integers(0, 3),
    processes=st.integers(1, 4),
    data=st.sampled_from(["iterations", "epochs", "stream"]),
    abandons=st.booleans(),
    every=st.integers(0, 4),
    bad=st.sets(st.integers(0, 20), max_size=3),
    seed=st.integers(0, 99),
)
def test_the_trace_does_not_depend_on_process_timing_or_failures(
    mode, workers, backups, processes, data, abandons, every, bad, seed
):
    training = {"iterations": 12} if data == "iterations" else {"epochs": 2}
    training |= {"evaluation": {"everyIterations": every}, "seed": seed, "maxLeftOut": 1}
    spec = spec_of(mode, workers, backups * (mode != "Async"), {"abandonLate": abandons}, training)
    limits = {"end": 26} if data == "stream" else {"length": 13}
    alone = Bench(spec, [SCATTER], 1, bad=bad, **limits)
    crashing = Bench(spec, [SCATTER], processes, order_seed=seed, crashes=0.2, bad=bad, **limits)
    assert Bench(spec, [SCATTER], processes, order_seed=seed, bad=bad, **limits).lines == alone.lines
    assert mode == "Async" or crashing.lines == alone.lines
    for bench in (alone, crashing):
        assert bench.of(Ended)[0].outcome == "Succeeded"
        assert bench.of(Evaluation)[-1].iteration == bench.version
        if data != "iterations":
            applied = sorted(line.ticket for line in bench.of(Gradient) if line.outcome == "accepted")
            assert applied == sorted(set(range(26)) - bad)


def test_each_process_counts_the_gradients_that_it_has_computed():
    bench = Bench(spec_of(workers=4, training={"iterations": 5}), processes=2)
    assert [process.commits for process in bench.round.processes.members.values()] == [10, 10]


def round_of_one_worker_and_two_processes():
    return VirtualRound(spec_of(workers=1), Origin(), Profile.model_validate({"stepSeconds": 1.0}), 2, 0.0)


def test_the_program_of_any_process_can_end_the_job():
    virtual = round_of_one_worker_and_two_processes()
    virtual.on(events.MemberJoined(MemberId(1, 2), 0), 0.0)
    virtual.on(events.ProgramFinished(MemberId(1, 2), "enough"), 0.0)
    assert virtual.reason == "FinishedByProgram"


def test_a_warning_of_any_process_is_recorded():
    virtual = round_of_one_worker_and_two_processes()
    virtual.on(events.MemberJoined(MemberId(1, 2), 0), 0.0)
    warning = events.ProgramWarning(MemberId(1, 2), reasons.DATA_DIFFERS, "a fact", "a remedy")
    (line,) = Effects(virtual.on(warning, 0.0)).lines(Noticed)
    assert (line.reason, line.fact, line.remedy) == ("DataDiffers", "a fact", "a remedy")
