"""Jobs that each fit a ResourceQuota run one after the other, the oldest first."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis_examples import examples
from message_facts import mentions
from msgspec import structs
from simulations.simulated_namespace import KINDS, Job, Namespace

from backupsync.planner.lifecycle.job.quota_wait import QUOTA_LAG_SECONDS
from backupsync.planner.lifecycle.types.actions import EmitEvent, Stop
from backupsync.planner.lifecycle.types.quota_order import (
    RESTART_SECONDS,
    RETRY_SECONDS,
    TERMINATION_SECONDS,
    NamespaceJobs,
)
from backupsync_operator.controller.executor import SHORT_BACKOFF_SECONDS

OTHER_PODS = {"plain": 1, "shards": 3, "ddp": 1}
"""The pods that a job of each kind has besides its workers."""
PROMPTLY = 8
"""Seconds of simulated time: each step of ending one job and starting the next takes one."""


def warnings(job: Job) -> list[str]:
    return [action.reason for action in job.log if isinstance(action, EmitEvent) and action.kind == "Warning"]


def failures(job: Job) -> int:
    status = job.status
    histories = [*status.ranks, *status.shard_histories, status.aggregator.history]
    return status.group.restarts + sum(h.crashes_total + h.losses_total + h.evictions for h in histories)


def behind_a_running_job(limit: int = 5, seconds: float = 60) -> tuple[Namespace, Job]:
    namespace = Namespace(limit)
    small = namespace.add("small", 1, seconds=seconds)
    namespace.run(3)
    return namespace, small


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_gives_its_pods_back_and_takes_freed_quota_before_a_new_job(kind):
    namespace, small = behind_a_running_job(limit=4 + OTHER_PODS[kind])
    older = namespace.add("older", 3, kind=kind)
    namespace.run(20)
    assert older.pods_created
    assert older.alive() == []
    assert mentions(older.condition("Ready").message, "exceeded quota: team", "job small")

    while small.status.active:
        namespace.run(1)
    ended = namespace.now
    newer = namespace.add("newer", 4, kind=kind)
    namespace.run_until_finished()

    assert ended < older.began <= ended + PROMPTLY
    assert older.began + older.seconds < newer.began
    for job in (older, newer):
        assert (job.status.phase, failures(job), warnings(job)) == ("Succeeded", 0, ["Forbidden"])


def test_of_two_jobs_that_each_got_a_part_of_the_quota_the_older_keeps_its_pods():
    namespace = Namespace(2)
    older = namespace.add("b", 3)
    namespace.run(1)
    younger = namespace.add("a", 4)
    namespace.limit = 5
    namespace.run(PROMPTLY)
    assert older.status.begun
    assert older.pods_created == 4
    assert any(isinstance(action, Stop) for action in younger.log)


def test_a_job_creates_no_pod_while_an_older_one_with_the_same_needs_waits():
    namespace, _ = behind_a_running_job(seconds=300)
    jobs = []
    for name in "cba":
        jobs.append(namespace.add(name, 3))
        namespace.run(2)
    namespace.run(200)
    assert [job.pods_created for job in jobs[1:]] == [0, 0]
    assert mentions(jobs[2].condition("Ready").message, "quota: team", "job small", "jobs c, b")
    namespace.run_until_finished()
    assert jobs[0].began < jobs[1].began < jobs[2].began


def test_waiting_jobs_do_not_wake_each_other():
    namespace, _ = behind_a_running_job(seconds=10**6)
    jobs = [namespace.add("a", 3), namespace.add("b", 4)]
    namespace.run(300)
    before = [job.pods_created for job in jobs]
    namespace.run(int(3 * RETRY_SECONDS[-1]))
    for job, created in zip(jobs, before, strict=True):
        assert 0 < job.pods_created - created <= 3 * 3, "three tries of three pods"
        assert job.announced().count("Forbidden") == len(job.announced()) == 1


def test_the_replacement_of_a_running_jobs_pod_invites_no_try():
    namespace, small = behind_a_running_job(seconds=10**6)
    waiting = namespace.add("waiting", 3)
    namespace.run(150)
    created = waiting.pods_created
    for _ in range(3):  # the third start has a backoff
        small.exit(small.worker(0), 1)
        namespace.run(11)
    assert waiting.pods_created == created


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_that_never_fits_blocks_no_other_and_fails_at_its_deadline(kind):
    namespace = Namespace(6)
    huge = namespace.add("huge", 9, kind=kind, pendingDeadlineSeconds=200)
    namespace.run(2)
    fitting = namespace.add("fitting", 4)
    namespace.run_until_finished()
    assert fitting.began <= fitting.created + QUOTA_LAG_SECONDS + PROMPTLY
    failed = huge.condition("Failed")
    assert failed.reason == "PendingDeadlineExceeded"
    assert huge.status.completion_time == pytest.approx(huge.created + 200, abs=2)
    assert mentions(failed.message, "quota: team", "raise the quota")


def test_a_job_that_gets_its_pods_just_in_time_may_start_them():
    namespace, _ = behind_a_running_job(seconds=90)
    job = namespace.add("late", 3, pendingDeadlineSeconds=100)
    job.stuck = {("worker", 0): ("Pulling", "a large image")}
    namespace.run(150)
    job.stuck = {}
    namespace.run_until_finished()
    assert job.status.phase == "Succeeded"


def test_the_aggregator_of_a_late_try_is_not_taken_for_one_whose_volume_is_stuck():
    namespace, _ = behind_a_running_job(seconds=10**6)
    job = namespace.add("job", 3)
    job.checkpoint = {"volumeClaimTemplate": {"spec": {}}}
    job.stuck = {("aggregator", 0): ("", "")}
    namespace.run(61)
    while job.epoch not in job.replicas:
        namespace.run(1)
    job.replicas[job.epoch] = structs.replace(job.replicas[job.epoch], node="n1", created=namespace.now)
    job.reconcile(lose=range(9))
    assert "volume" not in job.condition("Ready").message


def test_a_try_outlasts_the_delay_of_the_quotas_count():
    namespace, _ = behind_a_running_job()
    namespace.lag = 5
    older = namespace.add("older", 4)
    namespace.run(2)
    younger = namespace.add("younger", 3)
    namespace.run_until_finished()
    assert older.began < younger.began


@pytest.mark.parametrize(
    ("pod_ended_ago", "seconds", "keeps_pods"),
    [(60, 0.9, True), (60, 1, False), (0, 9, True), (0, 10, False)],
)
def test_a_try_lasts_a_second_or_until_ten_seconds_after_a_pod_has_ended(
    monkeypatch, pod_ended_ago, seconds, keeps_pods
):
    namespace = Namespace(2)
    job = namespace.add("job", 3)
    namespace.run(2)
    began = job.status.quota_wait.since
    seen = NamespaceJobs(pod_ended_at=began - pod_ended_ago)
    monkeypatch.setattr(namespace.tracker, "observe", lambda key: seen)
    namespace.now = began + seconds
    job.step()
    assert job.status.quota_wait.trying == keeps_pods


def test_a_job_behind_an_older_one_checks_for_its_turn_every_five_seconds():
    namespace, _ = behind_a_running_job(seconds=300)
    namespace.add("older", 3)
    namespace.run(2)
    younger = namespace.add("younger", 3)
    namespace.run(20)
    assert younger.reconcile().requeue_after == 5


def test_quota_that_another_workload_frees_is_found():
    namespace = Namespace(5)
    namespace.foreign_pods = 2
    job = namespace.add("job", 3)
    namespace.run(400)
    namespace.foreign_pods = 0
    namespace.run(int(RETRY_SECONDS[-1]) + PROMPTLY)
    assert job.status.begun


def test_a_job_that_is_scaled_down_tries_at_once():
    namespace = Namespace(3)
    job = namespace.add("job", 3)
    namespace.run(150)
    job.aggregation["workers"] = 2
    namespace.run(PROMPTLY)
    assert job.status.begun


def test_pods_that_never_terminate_do_not_block_the_next_try():
    namespace, _ = behind_a_running_job(seconds=10**6)
    stuck = namespace.add("stuck", 9)
    namespace.run(1)
    stuck.silence_node(stuck.worker(0))
    namespace.run(20)
    assert stuck.alive()
    job = namespace.add("job", 1)
    namespace.run(int(TERMINATION_SECONDS + QUOTA_LAG_SECONDS))
    assert job.status.begun


@pytest.mark.parametrize("kind", ["plain", "shards"])
def test_missing_backup_workers_are_no_reason_to_give_pods_back(kind):
    namespace = Namespace(2 + OTHER_PODS[kind])
    job = namespace.add("job", 2, backups=2, kind=kind)
    job.stuck = {("worker", 0): ("Pulling", "a large image")}
    namespace.run(60)
    assert len(job.alive()) == job.pods_created == namespace.limit


def test_a_ddp_job_needs_its_backup_workers_too():
    namespace = Namespace(3)
    job = namespace.add("job", 2, backups=1, kind="ddp")
    namespace.run(20)
    assert (job.pods_created, job.alive()) == (3, [])


def test_a_job_that_may_shrink_keeps_the_workers_with_which_it_can_begin():
    namespace = Namespace(3)
    job = namespace.add("job", 4)
    job.aggregation["belowQuorum"] = {"policy": "Shrink", "minimum": 2}
    namespace.run(60)
    assert len(job.alive()) == job.pods_created == 3


@pytest.mark.parametrize("suspended", [False, True])
def test_a_job_that_has_trained_keeps_its_pods(suspended):
    namespace = Namespace(4)
    job = namespace.add("job", 3, seconds=10**6)
    namespace.run(5)
    job.policy["suspend"] = suspended
    namespace.run(5)
    namespace.limit = 3
    if not suspended:
        job.vanish(job.worker(0))
    job.policy["suspend"] = False
    namespace.run(60)
    assert len(job.alive()) == 3


def test_freed_quota_goes_to_a_job_that_has_trained_before_an_older_waiting_one(monkeypatch):
    namespace, small = behind_a_running_job(limit=6, seconds=100)
    trained = namespace.add("trained", 3, seconds=10**6)
    namespace.run(5)
    waiting = namespace.add("waiting", 1)
    waiting.created = 0.0
    trained.vanish(trained.worker(0))
    namespace.limit = 5
    while small.running("worker"):
        namespace.run(1)
    with monkeypatch.context() as backoff:  # the operator retries a refused pod only after a pause
        backoff.setattr(trained, "step", lambda: None)
        namespace.run(int(SHORT_BACKOFF_SECONDS))
    namespace.run(30)
    assert len(trained.running("worker")) == 3
    assert not waiting.status.begun


def restart_with_a_waiting_job(monkeypatch):
    """Restart a DDP job whose worker 0 keeps saving, while a job waits that fits into the freed quota."""
    namespace = Namespace(6)
    trained = namespace.add("trained", 4, kind="ddp", seconds=10**6)
    trained.sections["program"] |= {"resumes": True, "savesOnSigterm": True}
    namespace.run(10)
    waiting = namespace.add("waiting", 2, kind="ddp", seconds=10**6)
    namespace.run(60)
    saving = trained.worker(0)
    reap = trained.reap

    def reap_the_others():
        replica = trained.replicas.pop(saving)
        reap()
        trained.replicas[saving] = replica

    monkeypatch.setattr(trained, "reap", reap_the_others)
    trained.evict(trained.worker(1))
    return namespace, trained, waiting


def test_a_restarting_job_keeps_its_quota_during_a_long_save(monkeypatch):
    namespace, trained, waiting = restart_with_a_waiting_job(monkeypatch)
    namespace.run(int(2 * RETRY_SECONDS[-1]))
    monkeypatch.undo()
    namespace.run(30)
    assert [id_.attempt for id_, _ in trained.running("worker")] == [2] * 4
    assert not waiting.status.begun


def test_a_restart_that_never_ends_does_not_block_the_namespace(monkeypatch):
    namespace, _, waiting = restart_with_a_waiting_job(monkeypatch)
    namespace.run(int(RESTART_SECONDS) + 30)
    assert waiting.status.begun


def test_a_ddp_script_that_counts_no_iterations_is_not_stopped_for_its_aggregator(monkeypatch):
    namespace = Namespace(3)
    job = namespace.add("job", 2, kind="ddp")
    monkeypatch.setattr(job, "train", lambda iterations: None)
    namespace.run(5)
    job.vanish(job.epoch)
    namespace.foreign_pods = 1
    namespace.run(60)
    assert job.rejections
    assert not any(isinstance(action, Stop) for action in job.log)


@pytest.mark.parametrize("by_kueue", [False, True])
def test_a_suspended_job_leaves_its_place_and_its_deadline_does_not_run(by_kueue):
    namespace, _ = behind_a_running_job()
    older = namespace.add("older", 3, pendingDeadlineSeconds=50)
    namespace.run(20)
    younger = namespace.add("younger", 3, seconds=70)
    older.held = "queue a evicted the job" if by_kueue else ""
    older.policy["suspend"] = not by_kueue
    namespace.run(80)
    assert younger.status.begun
    older.held = ""
    older.policy["suspend"] = False
    namespace.run_until_finished()
    assert older.status.phase == "Succeeded"


def test_a_new_operator_keeps_the_order_and_the_deadline():
    namespace, small = behind_a_running_job()
    older = namespace.add("older", 4)
    namespace.run(2)
    younger = namespace.add("younger", 3)
    namespace.run(30)
    since = older.status.pending_since
    small.dismiss("aggregator")
    small.dismiss()
    del namespace.worlds[small.key]
    namespace.restart_operator()
    assert namespace.tracker.observe(younger.key).others[0].wait == older.status.quota_wait
    namespace.run(1)
    assert older.status.pending_since == since
    namespace.run_until_finished()
    assert older.began < younger.began


ARRIVALS = st.lists(
    st.tuples(
        st.sampled_from(KINDS),
        st.integers(2, 6),
        st.integers(0, 1),
        st.sampled_from([0, 1, 12]),
        st.booleans(),
    ),
    min_size=2,
    max_size=5,
)


@pytest.mark.hypothesis
@settings(max_examples=examples(12), deadline=None)
@given(arrivals=ARRIVALS, limit=st.integers(4, 8), lag=st.integers(0, 3), youngest_first=st.booleans())
def test_every_job_that_fits_succeeds_and_every_other_fails(arrivals, limit, lag, youngest_first):
    namespace = Namespace(limit)
    namespace.lag = lag
    expected = {}
    for number, (kind, workers, backups, pause, restart) in enumerate(arrivals):
        job = namespace.add(f"job-{number}", workers, backups, kind, seconds=15, pendingDeadlineSeconds=300)
        needed = workers + OTHER_PODS[kind] + (backups if kind == "ddp" else 0)
        expected[job] = "Succeeded" if needed <= limit else "Failed"
        namespace.run(pause, youngest_first=youngest_first)
        if restart:
            namespace.restart_operator()
    namespace.run_until_finished(youngest_first=youngest_first)
    assert {job: job.status.phase for job in expected} == expected
    assert not any(map(failures, expected))
