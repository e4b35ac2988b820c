"""A DDP job stops for a replacement only once the new pod is ready, and for a notice once it has a node."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_supervisors import SupervisedWorld
from simulations.slow_workers import RULE, SlowWorkers, message

from backupsync import reasons
from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import ExitKind

PENDING_SECONDS = RULE["surge"]["pendingSeconds"]


def with_straggler(*, ranks=(2,), loading=False, **settings):
    """A job of five workers, just as it has decided to replace the slow ones."""
    attributes = {
        name: settings.pop(name) for name in ("pod_quota", "quota", "single_node") if name in settings
    }
    world = SupervisedWorld(5, **{"nodes": 6, **settings})
    vars(world).update(attributes)
    world.stragglers = {**RULE, "cooldown": {"seconds": 3000}}
    world.up()
    world.loading = loading
    windows = SlowWorkers(
        world, lambda rank, _: 3.0 if rank in ranks and world.worker(rank).attempt == 1 else 1.0
    )
    windows.until(lambda: world.status.group.replacement is not None)
    return world


def is_undisturbed(world):
    return world.running_attempts() == [1] * 5 and not world.events("WorkersRestarted")


@pytest.mark.parametrize("pods", [False, True])
def test_the_ranks_stop_after_a_step_once_the_new_pod_is_ready(pods):
    world = with_straggler(pods=pods, loading=True)
    world.run_for(150)
    assert (is_undisturbed(world), world.optional_stop(), len(world.worker_pods())) == (True, None, 6)
    assert world.condition("Ready").status == "True"
    world.loading = False
    world.evaluating = True
    world.run_for(500)
    assert (is_undisturbed(world), world.optional_stop().request) == (True, 1)
    assert not any(isinstance(action, Stop) for action in world.log), "no grace period runs during the step"
    world.evaluating = False
    world.run_for(60)
    assert (world.running_attempts(), world.pod_names()) == ([2] * 5, [1, 1, 2, 1, 1])
    assert world.node_of(2) == "n5" * pods
    assert len(world.events("WorkersRestarted")) == len(world.events("StragglerReplaced")) == 1


def test_without_room_the_job_trains_on_and_says_so():
    world = with_straggler(nodes=5)
    world.has_rival = True
    world.run_for(PENDING_SECONDS + 30)
    assert (is_undisturbed(world), len(world.worker_pods()), world.taken) == (True, 5, set())
    assert mentions(message(world, "SurgeCancelled"), "no other node had room", "Insufficient gpu")
    assert (world.events("StragglerReplaced"), world.status.stragglers.under_way) == ([], None)


def test_a_scheduled_pod_has_twice_the_pending_time_to_become_ready():
    world = with_straggler(loading=True)
    world.run_for(2 * PENDING_SECONDS)
    assert not world.events("SurgeCancelled")
    world.run_for(20)
    assert (is_undisturbed(world), "did not become ready" in message(world, "SurgeCancelled")) == (True, True)


@pytest.mark.parametrize(
    ("settings", "missing"),
    [
        ({"pod_quota": 5}, "quota for one more worker"),
        ({"single_node": True, "nodes": 5}, "room for one more worker"),
    ],
)
def test_a_slow_pod_that_is_in_the_way_of_its_replacement_stays(settings, missing):
    world = with_straggler(**settings)
    world.has_rival = True
    world.run_for(PENDING_SECONDS + 30)
    assert (is_undisturbed(world), world.taken) == (True, set())
    assert missing in message(world, "SurgeCancelled")


def test_a_new_pod_that_prints_the_words_of_a_quota_gets_no_quota_blamed():
    world = with_straggler(loading=True)
    output = "init container fetch: the download exceeded quota for this bucket"
    pod = world.replicas[_new_pod(world)]
    world.replicas[pod.id] = structs.replace(
        pod, phase="Exited", exit=ExitKind.RETRYABLE, message=output, init_container="init container fetch"
    )
    world.reconcile()
    assert output in message(world, "SurgeCancelled")
    assert "ResourceQuota" not in message(world, "SurgeCancelled")


def test_a_try_that_may_get_no_quota_is_not_announced_as_certain():
    announcement = message(with_straggler(pod_quota=5), "StragglerSurged")
    assert mentions(announcement, "worker 2", "only if the replacement becomes ready")
    assert "Enforce" not in announcement


def test_a_stop_that_is_called_off_keeps_the_slow_worker_and_frees_the_new_pods_gpu():
    world = with_straggler()
    world.evaluating = True
    world.run_for(30)
    world.call_off()
    world.evaluating = False
    world.run_for(30)
    assert (is_undisturbed(world), len(world.worker_pods())) == (True, 5)
    assert "no step has ended" in message(world, "SurgeCancelled")


def _edit_program(world):
    world.aggregator.remarks = (Remark(reasons.PROGRAM_EDITED, "edited", "check it"),)


def _new_pod(world):
    return world.status.group.replacement.pods[0].id


@pytest.mark.parametrize(
    "event",
    [
        _edit_program,
        lambda world: world.stragglers.update(mode="Observe"),
        lambda world: world.annotations.update({"backupsync.dev/pause-stragglers": "true"}),
        lambda world: world.vanish(_new_pod(world)),
        lambda world: world.exit(_new_pod(world), 72, "no GPU"),
        lambda world: world.give_notice(_new_pod(world)),
    ],
)
def test_a_replacement_that_should_no_longer_happen_withdraws_its_stop(event):
    world = with_straggler()
    world.evaluating = True
    world.run_for(30)
    event(world)
    world.run_for(20)
    assert world.optional_stop() is None
    world.evaluating = False
    world.run_for(30)
    assert (is_undisturbed(world), len(world.worker_pods())) == (True, 5)
    assert (len(world.events("SurgeCancelled")), world.events("SaveFailed")) == (1, [])


@pytest.mark.parametrize("is_ready", [False, True])
def test_a_crash_adopts_the_new_pod_only_if_it_is_ready(is_ready):
    world = with_straggler(loading=not is_ready)
    world.boot()
    world.crash(0)
    world.run_for(50)
    assert (world.running_attempts(), len(world.worker_pods())) == ([2] * 5, 5)
    assert (world.worker(2).attempt == 2, bool(world.events("StragglerReplaced"))) == (is_ready, is_ready)


@pytest.mark.parametrize("victim", ["operator", "aggregator"])
def test_a_replacement_survives_a_kill_at_each_of_its_steps(victim):
    for steps_before in range(24):
        world = with_straggler()
        for index in range(steps_before):
            [world.obey, world.boot, world.train, world.reconcile][index % 4]()
        if victim == "operator":
            world.reconcile(lose=range(99))
            world.term += 1
        else:
            world.vanish(world.epoch)
        world.run_for(15, step=1)
        assert (world.running_attempts(), world.pod_names()) == ([2] * 5, [1, 1, 2, 1, 1]), steps_before


def several_stragglers(world, ranks):
    """Make the replacement that has just begun one of several ranks, as the break-even rule does."""
    replacement = world.status.group.replacement
    pods = tuple(structs.replace(replacement.pods[0], rank=rank) for rank in ranks)
    group = structs.replace(
        world.status.group, replacement=structs.replace(replacement, ranks=ranks, pods=pods)
    )
    world.status = structs.replace(world.status, group=group)


def test_of_two_slow_workers_the_one_that_has_found_room_is_replaced():
    world = with_straggler()
    several_stragglers(world, (2, 3))
    world.run_for(PENDING_SECONDS)
    assert is_undisturbed(world)
    world.run_for(60)
    assert (world.pod_names(), len(world.worker_pods())) == ([1, 1, 2, 1, 1], 5)


def test_a_notice_stops_the_ranks_as_soon_as_the_new_pod_has_a_node():
    world = SupervisedWorld(nodes=4, backoffLimit=0).up()
    world.loading = True
    world.give_notice(world.worker(2))
    world.run_for(3, step=1)
    assert (world.running_attempts(), world.placeholders) == ([], {})
    assert world.condition("Ready").status == "False"
    world.loading = False
    world.settle()
    assert (world.running_attempts(), world.pod_names(), world.node_of(2)) == ([2] * 3, [1, 1, 2], "n3")


def test_all_workers_can_leave_at_once_and_start_only_after_the_old_ranks():
    world = SupervisedWorld(nodes=6).up()
    world.give_notice(*map(world.worker, range(3)))
    world.settle()
    assert (world.running_attempts(), world.pod_names()) == ([2] * 3, [2] * 3)


@pytest.mark.parametrize("obstacle", ["no room", "quota"])
def test_a_cordon_without_room_or_quota_never_stops_the_job_and_is_tried_again(obstacle):
    world = SupervisedWorld(nodes=3 if obstacle == "no room" else 4).up()
    world.pod_quota = 3 if obstacle == "quota" else None
    world.give_notice(world.worker(2))
    world.run_for(1000)
    assert (world.running_attempts(), len(world.events("MoveCancelled")) > 1) == ([1] * 3, True)
    world.nodes.append("new")
    world.pod_quota = None
    world.settle()
    assert world.pod_names() == [1, 1, 2]


def test_a_notice_that_is_withdrawn_deletes_the_new_pod():
    world = SupervisedWorld().up()
    world.give_notice(world.worker(2))
    world.run_for(20)
    world.give_notice(world.worker(2), notice="")
    world.settle()
    assert (world.running_attempts(), len(world.worker_pods())) == ([1] * 3, 3)


def test_a_notice_takes_precedence_over_a_straggler():
    world = with_straggler(nodes=7, loading=True)
    world.give_notice(world.worker(0))
    world.run_for(30)
    world.loading = False
    world.run_for(30)
    assert world.pod_names() == [2, 1, 1, 1, 1]
    assert "about to be removed" in message(world, "SurgeCancelled")
