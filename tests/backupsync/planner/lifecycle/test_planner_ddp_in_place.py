"""The ranks of a DDP job restart inside their pods, so that no other job takes their GPUs."""

import random

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_supervisors import SupervisedWorld
from simulations.slow_workers import message

from backupsync.planner.kube.job_status import job_time
from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.kinds.ddp.in_place import AGGREGATOR_WAIT_SECONDS
from backupsync.planner.lifecycle.types.actions import Start, Stop
from backupsync.planner.moves import SCHEDULING_SECONDS
from backupsync.protocol.status_fields import Hang
from backupsync.runtime.termination_message import SAVE_FAILED, RankFailure, format_rank_failure

BACKENDS = pytest.mark.parametrize("pods", [False, True])


def changed_pods(world):
    """The workers' pods that were started or stopped since the log was last cleared."""
    actions = (action for action in world.log if isinstance(action, Start | Stop))
    return {action.replica.rank for action in actions if action.replica.role == "worker"}


def training_job(**settings):
    world = SupervisedWorld(**settings).up()
    world.log.clear()
    return world


def identities(status):
    return [(worker.id, worker.attempt) for worker in status.workers]


def hang(world, cause="Stuck", seconds=100):
    world.aggregator.standstill = Hang(
        cause=cause, seconds=seconds, ranks=(1,), workers=(1,), message="line 7"
    )


def end_hang(world):
    world.reconcile()
    world.aggregator.standstill = None


@BACKENDS
def test_after_an_exception_all_pods_stay_and_a_waiting_job_gets_no_gpu(pods):
    world = training_job(pods=pods)
    world.has_rival = True
    world.crash(1)
    world.settle()
    assert (world.running_attempts(), world.pod_names()) == ([2, 2, 2], [1, 1, 1])
    assert (changed_pods(world), world.taken) == (set(), set())
    assert [history.crashes_total for history in world.status.ranks] == [0, 1, 0]
    assert mentions(message(world, "WorkersRestarted"), "restart 1 of at most 6", "rank 1 raised ValueError")


def test_the_ranks_may_start_in_the_plan_that_sees_all_of_them_gone():
    world = training_job()
    world.crash(1)
    world.reconcile()
    desired = world.aggregator.desired
    assert (desired.members[0].attempt, desired.group.may_start) == (2, True)


def test_the_events_give_the_cause_the_node_and_the_time_without_training():
    world = training_job()
    world.crash(1)
    world.reconcile()
    world.now += 42
    world.obey()
    world.reconcile()
    assert mentions(world.condition("Ready").message, "not completed an iteration", "raised ValueError")
    world.train()
    world.reconcile()
    assert world.condition("Ready").message == "all 3 workers have started"
    assert mentions(message(world, "WorkersRestarted"), "all pods stay", "worker 1 (attempt 1) on node n1")
    assert mentions(message(world, "TrainingResumed"), "42", "node n1", "rank 1 raised ValueError")
    assert job_time(world.status).restart_seconds == 42


def test_a_hang_gives_the_blocked_ranks_a_short_grace_period_and_counts_as_downtime():
    world = training_job(hangTimeoutSeconds=100)
    world.now += 130
    world.reconcile()
    seconds = job_time(world.status).seconds
    hang(world)
    end_hang(world)
    assert (job_time(world.status).seconds, job_time(world.status).restart_seconds) == (seconds, 100)
    assert (world.status.desired.group.grace_seconds, world.status.desired.group.may_start) == (5, False)
    assert world.condition("Ready").status == "False"
    assert world.status.group.downtime.since == world.now - 100
    world.settle()
    assert (world.running_attempts(), changed_pods(world), world.events("SaveFailed")) == ([2] * 3, set(), [])


def _raise_alone(world):
    world.end_ranks(world.worker(1), 1, format_rank_failure(RankFailure(1, world.now, "raised ValueError")))


@pytest.mark.parametrize(
    ("fault", "grace_seconds"),
    [
        (_raise_alone, 5),
        (lambda world: world.oom(world.worker(1)), 5),
        (lambda world: world.silence_node(world.worker(1), lost=True), 5),
        (lambda world: world.evict(world.worker(1)), 60),
    ],
    ids=["exception", "out of memory", "lost node", "eviction"],
)
def test_ranks_that_wait_for_a_dead_peer_get_the_short_grace_period(fault, grace_seconds):
    world = training_job()
    fault(world)
    world.reconcile()
    world.now += 10
    world.reconcile()
    desired = world.status.desired
    assert (desired.members[0].attempt, desired.group.grace_seconds) == (2, grace_seconds)


@BACKENDS
def test_backoff_limit_ends_the_job_and_its_waiting_pods(pods):
    world = training_job(pods=pods, backoffLimit=2, cleanPodPolicy="None")
    for rank in range(3):
        world.crash(rank)
        world.settle()
    assert (world.condition("Failed").reason, world.worker_pods()) == ("BackoffLimitExceeded", [])
    assert "worker 2 (attempt 3)" in world.condition("Failed").message


def test_a_script_that_fails_before_its_first_iteration_is_not_restarted():
    world = SupervisedWorld()
    world.reconcile()
    world.boot()
    world.crash(0)
    world.settle()
    assert world.condition("Failed").reason == "ScriptFailed"


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("loss", [SupervisedWorld.vanish, SupervisedWorld.evict, SupervisedWorld.oom])
def test_only_a_lost_pod_is_replaced(rank, loss):
    world = training_job()
    loss(world, world.worker(rank))
    world.settle()
    assert (world.running_attempts(), changed_pods(world)) == ([2, 2, 2], {rank})
    assert world.status.desired.group.pods[0] == (2 if rank == 0 else 1)
    assert f"worker {rank} gets a new pod" in message(world, "WorkersRestarted")


def test_no_rank_starts_while_an_evicted_pod_may_still_be_saving():
    world = training_job(nodes=4)
    world.evict(world.worker(0))
    for rank in (1, 2):
        world.end_ranks(world.worker(rank), 75)
    for _ in range(3):
        world.reconcile()
        world.boot()
    assert not world.status.desired.group.may_start
    assert len(world.worker_pods()) == 3, "the job never has more pods than its quota covers"


def test_a_second_eviction_during_the_restart_does_not_count():
    world = training_job(backoffLimit=0)
    world.evict(world.worker(0))
    world.reconcile()
    world.evict(world.worker(1))
    world.settle()
    assert (world.running_attempts(), world.pod_names()) == ([2, 2, 2], [2, 2, 1])
    assert (len(world.events("WorkersRestarted")), len(world.events("PodsReplaced"))) == (1, 1)


def test_a_silent_worker_is_replaced_on_another_node_without_waiting_for_its_pod():
    world = training_job(nodes=4)
    world.reconcile()
    world.replicas[world.worker(1)] = structs.replace(world.replicas[world.worker(1)], node_ready=False)
    world.freeze(world.worker(1))
    members = world.aggregator.members
    members[1, 1] = structs.replace(members[1, 1], silent_seconds=30.0)
    hang(world, "Silent", 30)
    end_hang(world)
    assert world.status.members[1].avoid == ("n1",)
    world.run_for(5, step=1)
    assert world.pod_names() == [1, 2, 1]
    assert world.supervisors[world.worker(0)].ran == [1, 2]


@pytest.mark.parametrize("was_told_to_start", [False, True])
def test_a_pod_whose_supervisor_does_not_answer_is_replaced_after_30_seconds(was_told_to_start):
    world = training_job(nodes=4)
    world.crash(0)
    if was_told_to_start:
        world.reconcile()
    world.freeze(world.worker(2))
    world.run_for(30)
    assert world.pod_names() == [1, 1, 1]
    world.run_for(80)
    attempt = 3 if was_told_to_start else 2
    assert (world.running_attempts(), world.pod_names()) == ([attempt] * 3, [1, 1, attempt])


@pytest.mark.parametrize(
    ("nodes", "pod_names", "event"), [(4, [1, 3, 1], "PodsReplaced"), (3, [1, 1, 1], "MoveCancelled")]
)
def test_a_pod_that_fails_first_twice_in_a_row_moves_only_if_another_node_has_room(nodes, pod_names, event):
    world = training_job(nodes=nodes)
    for _ in range(2):
        world.crash(1)
        world.settle()
    assert (world.running_attempts(), world.pod_names(), len(world.worker_pods())) == ([3] * 3, pod_names, 3)
    assert world.node_of(1) == f"n{3 if nodes == 4 else 1}"
    assert mentions(message(world, event), "worker 1", "twice in a row", "n1")
    assert not world.events("Unschedulable")


def test_failures_of_different_pods_and_the_first_of_a_new_pod_move_nothing():
    world = training_job(nodes=4)
    for rank in (0, 1, 0, 0, 0):
        world.crash(rank)
        world.settle()
    assert world.pod_names() == [5, 1, 1]


def test_a_restart_does_not_wait_for_a_scheduler_that_gives_no_answer():
    world = training_job(nodes=4)
    world.crash(1)
    world.settle()
    world.stuck["worker", 1] = ("", "")
    world.crash(1)
    world.run_for(SCHEDULING_SECONDS)
    assert world.running_attempts() == []
    world.run_for(20)
    assert (world.running_attempts(), world.pod_names()) == ([3, 3, 3], [1, 1, 1])


def test_a_restart_takes_a_pod_off_a_node_with_a_notice_although_the_script_does_not_save():
    world = training_job(nodes=4, program={"resumes": True})
    world.give_notice(world.worker(2))
    world.crash(0)
    world.settle()
    assert world.pod_names() == [1, 1, 2]


def fail_start(world, rank=0):
    """The ranks that start next raise before their first step."""
    world.evaluating = True
    world.run_for(200)
    world.crash(rank, "OSError: could not read a data file")
    world.run_for(20)


def test_during_a_backoff_the_status_names_the_latest_failure():
    world = training_job()
    world.evaluating = True
    world.crash(1)
    world.run_for(20)
    world.crash(0, "OSError")
    world.reconcile()
    assert mentions(world.condition("Ready").message, "restarting", "rank 0 raised OSError")


@BACKENDS
@pytest.mark.parametrize("nodes", [3, 4])
def test_all_pods_stay_through_an_outage_of_three_restarts(pods, nodes):
    world = training_job(pods=pods, nodes=nodes)
    world.has_rival = True
    for _ in range(3):
        fail_start(world)
    world.evaluating = False
    world.settle()
    assert (world.running_attempts(), changed_pods(world), world.taken) == ([4] * 3, set(), set())
    assert mentions(message(world, "WorkersRestarted"), "OSError", "may be unavailable")


@pytest.mark.parametrize(
    ("settings", "failures"),
    [({"nodes": 4}, 4), ({"nodes": 3}, 6), ({"nodes": 4, "pod_quota": 3}, 6), ({"pods": False}, 6)],
)
def test_a_worker_that_keeps_failing_to_start_gets_a_fresh_pod_as_the_last_resort(settings, failures):
    quota = settings.get("pod_quota")
    world = training_job(**{name: value for name, value in settings.items() if name != "pod_quota"})
    world.pod_quota = quota
    for _ in range(failures):
        assert world.pod_names() == [1, 1, 1]
        fail_start(world, rank=1)
    world.evaluating = False
    world.settle()
    assert [name > 1 for name in world.pod_names()] == [False, True, False]
    assert (world.status.phase, len(world.running_attempts())) == ("Running", 3)


def test_under_a_full_quota_a_worker_leaves_the_node_on_which_it_crashes_with_one_restart_left():
    world = training_job(nodes=4)
    world.pod_quota = 3
    while world.node_of(1) == "n1":
        world.crash(1)
        world.run_for(100)
    assert (world.status.group.restarts, world.node_of(1), len(world.running_attempts())) == (5, "n3", 3)
    assert mentions(message(world, "MoveCancelled"), "worker 1 keeps its pod", "exceeded quota: q")
    assert mentions(message(world, "PodsReplaced"), "worker 1", "running out", "exceeded quota: q", "n1")


@pytest.mark.parametrize(
    ("crashes", "minutes", "stays"), [(2, 8, False), (2, 10, True), (3, 100, False), (3, 370, True)]
)
def test_only_a_crash_loop_is_a_reason_to_delete_a_pod_first(crashes, minutes, stays):
    world = training_job(nodes=4, backoffLimit=2 if minutes > 360 else crashes)
    world.pod_quota = 3
    for _ in range(crashes):
        world.crash(1)
        world.run_for(50)
        world.now += minutes * 60
    assert (world.node_of(1) == "n1") == stays


@pytest.mark.parametrize(("nodes", "are_replaced"), [(3, False), (6, True)])
def test_if_all_workers_keep_failing_to_start_they_move_only_where_there_is_room(nodes, are_replaced):
    world = training_job(nodes=nodes)
    world.evaluating = True
    for _ in range(6):
        for rank in range(3):
            world.end_ranks(world.worker(rank), 1, format_rank_failure(RankFailure(rank, 1.0, "raised")))
        world.run_for(200)
    assert [name > 1 for name in world.pod_names()] == [are_replaced] * 3


def test_no_pod_is_deleted_first_if_its_new_pod_was_never_requested():
    world = training_job(nodes=4, backoffLimit=2)
    world.crash(1)
    world.run_for(50)
    world.crash(1)
    kill_operator(world)
    world.now += 40
    world.settle()
    assert (world.pod_names(), "not scheduled in time" in message(world, "MoveCancelled")) == ([1] * 3, True)


def test_the_one_extra_pod_of_a_queued_job_goes_to_the_worker_that_crashes():
    world = training_job(nodes=4, program={"resumes": True})
    world.quota = True
    world.crash(2)
    world.settle()
    world.give_notice(world.worker(0))
    world.crash(2)
    world.run_for(50)
    assert world.pod_names() == [1, 1, 3]


def test_no_pod_is_deleted_first_if_the_namespace_is_above_its_quota():
    world = training_job(nodes=4, backoffLimit=2)
    world.pod_quota = 2
    for _ in range(2):
        world.crash(1)
        world.run_for(100)
    assert (world.pod_names(), world.running_attempts()) == ([1, 1, 1], [3, 3, 3])


def test_all_pods_are_replaced_if_the_restarted_ranks_never_train():
    world = training_job(pendingDeadlineSeconds=500)
    world.crash(1)
    world.evaluating = True
    world.run_for(500)
    assert world.pod_names() == [1, 1, 1]
    world.run_for(2000)
    assert (world.pod_names(), len(world.events("WorkersRestarted"))) == ([3, 3, 3], 2)
    assert "pendingDeadlineSeconds (500)" in message(world, "WorkersRestarted")


def test_without_a_restart_left_the_ranks_may_take_any_time_for_their_first_iteration():
    world = training_job(pendingDeadlineSeconds=500, backoffLimit=1)
    world.crash(1)
    world.evaluating = True
    world.run_for(2500)
    assert (world.status.phase, world.running_attempts()) == ("Running", [2, 2, 2])


def test_a_restart_waits_for_a_new_aggregator_and_then_replaces_all_pods():
    world = training_job(backoffLimit=0)
    world.stuck["aggregator", 0] = ("Unschedulable", "no room")
    world.vanish(world.epoch)
    world.vanish(world.worker(1))
    world.run_for(AGGREGATOR_WAIT_SECONDS)
    assert world.pod_names() == [1, 2, 1]
    world.run_for(30)
    assert (world.running_attempts(), world.pod_names()) == ([3, 3, 3], [3, 3, 3])
    assert [event.kind for event in world.events("PodsReplaced")] == ["Warning"]


def test_the_time_without_an_operator_does_not_count_as_waiting_for_the_aggregator():
    world = training_job()
    world.evict(world.worker(1))
    world.reconcile(lose=range(9))
    world.reconcile(lose=range(9))
    world.now += 3600
    world.term += 1
    world.silent = True
    world.reconcile()
    world.settle()
    assert world.pod_names() == [1, 2, 1]


def test_all_pods_are_replaced_if_a_new_pod_runs_but_never_answers():
    world = training_job()
    world.vanish(world.worker(1))
    world.reconcile()
    world.frozen.add(world.worker(1))
    world.run_for(600)
    assert world.pod_names() == [1, 2, 1]
    world.run_for(50)
    assert world.running_attempts() == [3, 3, 3]


@pytest.mark.parametrize("where", ["in a pod that stays", "in an evicted pod"])
def test_a_failed_save_is_reported_for_a_pod_that_has_run_earlier_attempts(where):
    world = training_job()
    world.crash(0)
    world.settle()
    evicted = world.worker(1)
    world.evict(evicted)
    world.reconcile()
    error = f"{SAVE_FAILED}: rank 0 raised OSError"
    if where == "in a pod that stays":
        world.end_ranks(world.worker(0), 75, error)
    else:
        world.exit(evicted, 75, error)
    world.settle()
    assert [mentions(event.message, "OSError") for event in world.events("SaveFailed")] == [True]


def test_a_suspension_during_a_restart_ends_all_pods_and_resumes_with_new_ones():
    world = training_job(nodes=4)
    world.evict(world.worker(1))
    world.reconcile()
    world.policy["suspend"] = True
    world.settle()
    assert (world.status.phase, world.alive()) == ("Suspended", [])
    world.policy["suspend"] = False
    world.settle()
    assert (world.running_attempts(), world.pod_names()) == ([3, 3, 3], [3, 3, 3])


def kill_operator(world):
    """It has stored its plan, but has carried out none of it."""
    world.reconcile(lose=range(99))
    world.term += 1


def kill_aggregator(world):
    if world.epoch in world.replicas:
        world.vanish(world.epoch)


FAULTS = {
    "crash": (lambda world: world.crash(1), [1, 1, 1]),
    "eviction of worker 0": (lambda world: world.evict(world.worker(0)), [2, 1, 1]),
    "notice": (lambda world: world.give_notice(world.worker(2)), [1, 1, 2]),
}


@pytest.mark.parametrize("kill", [kill_operator, kill_aggregator])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_restart_survives_a_kill_at_each_of_its_steps(fault, kill):
    inject, pod_names = FAULTS[fault]
    for steps_before in range(24):
        world = training_job(nodes=4)
        inject(world)
        for index in range(steps_before):
            [world.reconcile, world.obey, world.boot, world.train][index % 4]()
        kill(world)
        world.settle()
        assert (world.running_attempts(), world.pod_names()) == ([2, 2, 2], pod_names), steps_before
        assert world.status.group.restarts == (fault == "crash"), steps_before


@BACKENDS
def test_random_faults_never_mix_attempts_or_leave_the_job_stuck(pods):
    restarts_in_place = 0
    for seed in range(25):
        choose = random.Random(seed)
        world = training_job(pods=pods, nodes=choose.choice([3, 5]), backoffLimit=1000)
        for _ in range(50):
            observed = world.observe()
            made = world.reconcile(lose=[choose.randrange(8)])
            again = plan(world.job, observed, made.status, world.now).status
            assert identities(again) == identities(made.status), seed
            for step in choose.sample([world.boot, world.obey, world.train], 2):
                step()
            world.now += choose.choice([0.1, 5, 60])
            world.policy["suspend"] = choose.random() < 0.02
            if world.alive() and choose.random() < 0.25:
                victim = choose.choice(world.alive())
                faults = [
                    world.vanish,
                    world.evict,
                    lambda id_, world=world: world.crash(id_.rank),
                    lambda _, world=world: kill_operator(world),
                ]
                choose.choice(faults + [world.give_notice] * pods)(victim)
        world.policy["suspend"] = False
        for id_ in world.alive():
            world.replicas[id_] = structs.replace(world.replicas[id_], notice="")
        world.settle(rounds=200)
        assert world.status.phase == "Running", (seed, world.condition("Failed"))
        attempt = world.status.members[0].attempt
        assert (world.running_attempts(), len(world.alive())) == ([attempt] * 3, 4), seed
        restarts_in_place += sum(len(one.ran) - 1 for one in world.supervisors.values())
    assert restarts_in_place > 25
