"""Property tests of straggler detection with random workers, metrics, nodes and settings."""

from typing import Any

import msgspec
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from msgspec import structs

from backupsync.planner.stragglers.assess import assess
from backupsync.planner.stragglers.remediation_history import MAX_NODES
from backupsync.planner.stragglers.samples import Samples, unusable_samples
from backupsync.planner.stragglers.types import MemberView, StragglerHistory
from backupsync.spec.stragglers import FULL_BATCH_SHARE
from backupsync_aggregator.round.data.tickets import runs_to_the_end

from .simulated_job import NODES, SimulatedJob

FACTORS = st.sampled_from([0.7, 1.0, 1.0, 1.0, 1.3, 2.0, 8.0])
RATIOS = st.one_of(st.none(), st.floats(0, 1))


@st.composite
def random_settings(draw: st.DrawFn) -> dict[str, Any]:
    """Valid settings with windows short enough that much happens."""
    fast = draw(st.integers(1, 3))
    per_rank = draw(st.integers(1, 3))
    seconds = draw(st.sampled_from([1.0, 300.0, 3000.0]))
    return {
        "warmUpWindows": draw(st.integers(1, 2)),
        "minimumPeers": draw(st.integers(2, 4)),
        "patience": {"withoutSlack": fast, "withSlack": fast + draw(st.integers(0, 3))},
        "recovery": {"ratio": 1.2, "windows": draw(st.integers(1, 2))},
        "cooldown": {"seconds": seconds, "factor": 2.0, "maximumSeconds": seconds * 4},
        "budget": {
            "perRank": per_rank,
            "perJob": per_rank + draw(st.integers(0, 3)),
            "periodSeconds": 12000.0,
        },
        "restartFirst": draw(st.booleans()),
        "surge": {"pendingSeconds": draw(st.sampled_from([60.0, 300.0]))},
    }


class RandomJob(RuleBasedStateMachine):
    """A job with random events, in which remediations are applied as requested."""

    job: SimulatedJob

    @initialize(
        workers=st.integers(2, 6),
        backups=st.integers(0, 3),
        mode=st.sampled_from(["Observe", "DryRun", "Enforce", "Enforce", "Enforce"]),
        pods=st.booleans(),
        overrides=random_settings(),
    )
    def begin(self, workers: int, backups: int, mode: str, pods: bool, overrides: dict[str, Any]) -> None:
        self.job = SimulatedJob(workers, backups, mode, pods, **overrides)
        self.began: list[tuple[float, int]] = []
        self.factors: dict[int, float] = {}
        self.job.factor = lambda member: self.factors.get(member.rank, 1.0)
        self.job.warm()

    @rule(rank=st.integers(0, 8), factor=FACTORS, late=RATIOS, windows=st.integers(1, 4))
    def a_worker_changes_speed(self, rank: int, factor: float, late: float | None, windows: int) -> None:
        self.factors[rank] = factor
        self.job.late = {rank: late} if late is not None else {}
        for _ in range(windows):
            self.assess_and_check(lambda: self.job.close())

    @rule(ranks=st.sets(st.integers(0, 5), min_size=1, max_size=3), windows=st.integers(3, 12))
    def some_are_slow_for_long(self, ranks: set[int], windows: int) -> None:
        self.factors = dict.fromkeys(ranks, 2.0)
        self.job.late = {}
        for _ in range(windows):
            self.assess_and_check(lambda: self.job.close())

    @rule(rank=st.integers(0, 5), node=st.sampled_from(NODES), windows=st.integers(6, 20))
    def a_node_slows_one_down(self, rank: int, node: str, windows: int) -> None:
        self.job.factor = lambda member: (
            2.0 if (member.rank, member.node) == (rank, node) else self.factors.get(member.rank, 1.0)
        )
        for _ in range(windows):
            self.assess_and_check(lambda: self.job.close())
        self.job.factor = lambda member: self.factors.get(member.rank, 1.0)

    @rule(factor=FACTORS)
    def all_workers_change_speed(self, factor: float) -> None:
        self.factors = dict.fromkeys(range(9), factor)
        self.job.iteration = 0.21 * factor
        self.assess_and_check(lambda: self.job.close())

    @rule(rank=st.integers(0, 8))
    def a_worker_takes_no_part(self, rank: int) -> None:
        self.job.absent = self.job.absent ^ {rank}
        self.assess_and_check(lambda: self.job.close())

    @rule(rank=st.integers(0, 8), what=st.sampled_from(["start", "attempt", "ready", "node"]))
    def a_member_changes(self, rank: int, what: str) -> None:
        member = self.job.members.get(rank)
        if member is None:
            return
        changed = {
            "start": {"start": member.start + 1},
            "attempt": {"attempt": member.attempt + 1, "start": 0},
            "ready": {"ready": not member.ready},
            "node": {"node": NODES[(rank + member.attempt) % 3] if member.node else ""},
        }[what]
        self.job.members[rank] = structs.replace(member, **changed)
        self.job.attempts[rank] = max(self.job.attempts[rank], self.job.members[rank].attempt)
        self.assess_and_check(lambda: self.job.assess())

    @rule(missed=st.integers(1, 6))
    def windows_are_missed(self, missed: int) -> None:
        self.job.window += missed
        self.assess_and_check(lambda: self.job.close())

    @rule(workers=st.integers(1, 6), backups=st.integers(0, 3))
    def the_job_is_resized(self, workers: int, backups: int) -> None:
        self.job.workers, self.job.backups = workers, backups
        for rank in range(9):
            if rank >= workers + backups:
                self.job.members.pop(rank, None)
            elif rank not in self.job.members:
                self.job.attempts[rank] = self.job.attempts.get(rank, 0) + 1
                self.job.members[rank] = MemberView(
                    rank=rank,
                    attempt=self.job.attempts[rank],
                    node=NODES[rank % 3] if self.job.scene["nodes_known"] else "",
                )
        if self.job.candidate is not None and self.job.candidate.rank not in self.job.members:
            self.job.candidate = None
        self.assess_and_check(lambda: self.job.close())

    @rule()
    def the_aggregator_comes_back(self) -> None:
        self.job.epoch, self.job.window = self.job.epoch + 1, 0
        self.assess_and_check(lambda: self.job.close())

    @rule(seconds=st.sampled_from([1.0, 100.0, 4000.0, 20000.0]))
    def time_passes(self, seconds: float) -> None:
        self.job.now += seconds
        self.assess_and_check(lambda: self.job.assess())

    @rule(restarts_on_request=st.booleans(), has_capacity=st.booleans(), paused=st.booleans())
    def scheduling_changes(self, restarts_on_request: bool, has_capacity: bool, paused: bool) -> None:
        self.job.restarts_on_request, self.job.has_capacity = restarts_on_request, has_capacity
        self.for_a_while(paused=paused)

    @rule(
        left=st.integers(0, 10_000),
        oversubscribed=st.booleans(),
        phase=st.sampled_from(["Training", "Evaluating", "Joining", ""]),
    )
    def the_job_state_changes(self, left: int, oversubscribed: bool, phase: str) -> None:
        self.for_a_while(iterations_left=left, oversubscribed=oversubscribed, progress_phase=phase)

    @rule(
        reason=st.sampled_from(["MetricsMissing", "MetricsStale", "NotConfigured"]),
        seconds=st.integers(0, 900),
    )
    def metrics_are_missing(self, reason: str, seconds: int) -> None:
        self.job.now += seconds
        result = self.assess_and_check(lambda: self.job.assess(unusable_samples(reason, "they are gone")))
        assert result.remedy is None or result.remedy.kind == "CancelSurge"
        assert ("MetricsAvailable", "Unknown") in [(c.type, c.status) for c in result.conditions]
        assert not result.fresh

    def for_a_while(self, **scene: Any) -> None:
        usual = self.job.scene
        self.job.scene = usual | scene
        for _ in range(3):
            self.assess_and_check(lambda: self.job.close())
        self.job.scene = usual

    def assess_and_check(self, assess: Any) -> Any:
        """Assess the job, and check the remediation against the rules."""
        busy = self.job.candidate is not None or self.job.history.under_way is not None
        was, before, candidate = self.job.history, len(self.job.steps), self.job.candidate
        result = assess()
        taken = self.job.steps[before:]
        assert len(taken) <= 1
        for step in taken:
            if step.kind == "CancelSurge":
                assert candidate is not None
                continue
            assert self.job.spec.mode != "Observe"
            assert step.dry == (self.job.spec.mode == "DryRun")
            assert result.fresh
            assert not self.job.scene.get("paused")
            assert not self.job.scene.get("oversubscribed")
            assert self.job.scene.get("progress_phase", "Training") == "Training"
            if not step.dry:
                assert not busy or self.has_ended(was, candidate)
                self.began.append((self.job.now, step.rank))
                self.within_budgets()
        assert len(result.verdicts) == len(self.job.members)
        assert all(v.reason for v in result.verdicts)
        return result

    def has_ended(self, was: StragglerHistory, candidate: Any) -> bool:
        """Return whether the previous remediation had ended when the next one started."""
        return candidate is None and was.under_way is not None

    def within_budgets(self) -> None:
        budget, now = self.job.spec.budget, self.job.now
        recent = [rank for at, rank in self.began if now - at < budget.period_seconds]
        assert len(recent) <= budget.per_job
        assert max(recent.count(rank) for rank in recent) <= budget.per_rank

    @invariant()
    def the_history_is_bounded(self) -> None:
        history = self.job.history
        total = self.job.workers + self.job.backups
        assert [r.rank for r in history.ranks] == sorted({r.rank for r in history.ranks})
        assert all(r.rank < total for r in history.ranks)
        assert len(history.steps) <= self.job.spec.budget.per_job
        assert len(history.nodes) <= MAX_NODES
        assert all(len(r.places) <= 2 and len(r.told) <= 2 for r in history.ranks)
        assert len(history.told) <= 2
        assert len(msgspec.json.encode(history)) < 1000 + 400 * total

    @invariant()
    def between_windows_nothing_changes(self) -> None:
        first = assess(
            self.job.spec, self.job.view(), self.job.window_samples(), self.job.history, self.job.now
        )
        if not first.fresh and first.remedy is None:
            again = assess(
                self.job.spec, self.job.view(), self.job.window_samples(), first.history, self.job.now
            )
            assert again.history == first.history
            assert again.verdicts == first.verdicts
            assert again.notices == ()


RandomJob.TestCase.settings = settings(
    stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)
TestRandomJob = RandomJob.TestCase


@given(
    workers=st.integers(5, 12),
    backups=st.integers(0, 4),
    rank=st.integers(0, 4),
    factor=st.floats(2.0, 50.0),
    jitter=st.lists(st.floats(0.93, 1.07), min_size=16, max_size=16),
    begin=st.integers(0, 5),
    overrides=random_settings(),
)
def test_a_permanent_straggler_among_healthy_peers_is_detected_and_remediated(
    workers, backups, rank, factor, jitter, begin, overrides
):
    job = SimulatedJob(workers, backups, **overrides).warm()
    job.close(begin) if begin else None
    job.factor = lambda m: jitter[m.rank] * (factor if m.rank == rank else 1.0)
    job.late[rank] = 0.95
    patience = job.spec.patience.with_slack if backups else job.spec.patience.without_slack
    job.close(patience + 1)
    assert [n.reason for n in job.events][:2] == [
        "StragglerDetected",
        "StragglerRestarted" if backups and job.spec.restart_first else "StragglerSurged",
    ]
    assert job.steps[0].rank == rank
    assert f"worker {rank} " in job.events[0].message


@given(
    jitter=st.lists(st.lists(st.floats(0.8, 1.2), min_size=8, max_size=8), min_size=12, max_size=12),
    backups=st.integers(0, 3),
)
def test_healthy_workers_are_never_flagged(jitter, backups):
    job = SimulatedJob(8 - backups, backups)
    for factors in jitter:
        job.factor = lambda m, factors=factors: factors[m.rank]
        job.close()
    assert (job.steps, job.events) == ([], [])


@given(data=st.data(), slow=st.sets(st.integers(0, 7), max_size=4), windows=st.integers(0, 12))
def test_equal_arguments_give_equal_results_in_whatever_order_workers_come(data, slow, windows):
    job = SimulatedJob(6, 2).warm().slow(*slow)
    if windows:
        job.close(windows)
    job.window += 1
    samples, scene = job.window_samples(), job.view()
    mixed = structs.replace(samples, workers=tuple(data.draw(st.permutations(samples.workers))))
    shuffled = structs.replace(scene, members=tuple(data.draw(st.permutations(scene.members))))
    result = assess(job.spec, scene, samples, job.history, job.now)
    assert assess(job.spec, scene, samples, job.history, job.now) == result
    assert assess(job.spec, shuffled, mixed, job.history, job.now) == result


def test_windows_contain_as_many_completed_batches_as_validation_assumes():
    whole = sum(runs_to_the_end(seed=1, ticket=ticket) for ticket in range(10_000))
    assert abs(whole / 10_000 - 1 / FULL_BATCH_SHARE) < 0.02


SAMPLE = st.builds(
    dict,
    samples=st.integers(0, 20),
    busy_p50=st.floats(),
    late_ratio=st.one_of(st.none(), st.floats()),
    compute_p50=st.one_of(st.none(), st.floats()),
    throttled_ratio=st.one_of(st.none(), st.floats()),
    window_id=st.sampled_from([7, 7, 7, 6, 0]),
    start=st.integers(0, 2),
)


@given(
    told=st.lists(SAMPLE, min_size=6, max_size=6), iteration=st.floats(), window=st.sampled_from([7, 7, 3])
)
def test_no_samples_raise_and_the_history_can_always_be_stored(told, iteration, window):
    job = SimulatedJob(minimumPeers=2)
    job.window = 3
    job.warm()
    samples = job.window_samples()
    arbitrary = Samples(
        at=job.now,
        window_id=window,
        iteration_p50=iteration,
        epoch=1,
        workers=tuple(structs.replace(w, **t) for w, t in zip(samples.workers, told, strict=True)),
    )
    result = assess(job.spec, job.view(), arbitrary, job.history, job.now)
    assert len(result.verdicts) == 6
    assert msgspec.json.decode(msgspec.json.encode(result.history), type=StragglerHistory) == result.history
