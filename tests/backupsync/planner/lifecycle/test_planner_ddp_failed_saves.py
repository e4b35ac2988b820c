"""A script that fails or is killed while it stops is a warning, whatever has stopped it."""

from collections.abc import Callable

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_supervisors import SupervisedWorld
from simulations.slow_workers import RULE, SlowWorkers

from backupsync.planner.lifecycle.types.actions import EmitEvent
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.runtime.exit_codes import ExitKind
from backupsync.runtime.termination_message import LOST_PEER, SAVE_FAILED, RankFailure, format_rank_failure

DISK_FULL = f"{SAVE_FAILED}: rank 0 raised OSError: No space left on device"
PEER_GONE = f"{SAVE_FAILED}: rank 1 {LOST_PEER}"
CRASH = format_rank_failure(RankFailure(0, 1.0, "raised ValueError", "Traceback"))
ENDS = {
    "raises": ({"exit_code": 75, "message": DISK_FULL}, ("rank 0", "No space left on device", "may be lost")),
    "raised just before": ({"exit_code": 1, "message": CRASH}, ("rank 0", "ValueError")),
    "killed": ({"exit_code": 137}, ("worker 0", "killed", "suspendGraceSeconds (60)")),
    "out of memory": ({"exit_code": 137, "exit": ExitKind.OUT_OF_MEMORY}, ("worker 0", "memory")),
}
STOPS: dict[str, Callable[[SupervisedWorld], None]] = {
    "suspension": lambda world: world.policy.update(suspend=True),
    "Ctrl-C": lambda world: setattr(world, "stop_requested", True),
    "eviction": lambda world: world.evict(world.worker(0)),
    "eviction of another": lambda world: world.evict(world.worker(1)),
    "notice": lambda world: world.give_notice(world.worker(1)),
}


def new_job(workers: int = 2, *, saves: bool = True) -> SupervisedWorld:
    return SupervisedWorld(workers, nodes=workers + 2, program={"resumes": True, "savesOnSigterm": saves})


def stop(world: SupervisedWorld, how: str) -> None:
    STOPS[how](world)
    for _ in range(3):
        world.reconcile()
        world.boot()


def end(world: SupervisedWorld, rank: int, **state) -> None:
    """End a worker's first attempt, as no plan has seen yet: with its pod if that is being deleted."""
    worker = ReplicaId("worker", rank, 1)
    if world.replicas[worker].stopping:
        world.removed += (structs.replace(world.replicas[worker], phase="Exited", **state),)
        world.vanish(worker)
    elif "exit" in state or "reason" in state:  # the whole container has ended
        world.replicas[worker] = structs.replace(world.replicas[worker], phase="Exited", **state)
        del world.supervisors[worker]
    else:
        assert isinstance(world.supervisors[worker].command, wire.StopRanks)
        world.supervisors[worker].change(was_stopped=True)
        world.end_ranks(worker, state["exit_code"], state.get("message", ""))
    world.reconcile()


def says_no_step_is_lost(world: SupervisedWorld) -> bool:
    return any("no step is lost" in action.message for action in world.log if isinstance(action, EmitEvent))


@pytest.mark.parametrize("ending", ENDS)
@pytest.mark.parametrize("how", STOPS)
def test_a_failed_save_is_one_warning_in_the_events_and_the_status(how, ending):
    state, facts = ENDS[ending]
    world = new_job().up()
    stop(world, how)
    end(world, 0, **state)
    world.settle()
    (event,) = world.events("SaveFailed")
    assert event.kind == "Warning"
    assert mentions(event.message, "may not have saved", *facts)
    assert [remark.message for remark in world.status.remarks] == [event.message]
    assert not says_no_step_is_lost(world)
    assert all(suspended.kind == "Warning" for suspended in world.events("Suspended"))


def test_a_failed_save_before_the_replacement_of_a_straggler_is_a_warning():
    world = new_job(5)
    world.stragglers = RULE
    windows = SlowWorkers(world.up(), lambda rank, _: 3.0 if rank == 2 else 1.0)
    windows.until(lambda: "WorkersRestarted" in world.announced())
    world.end_ranks(world.worker(0), 75, DISK_FULL)
    world.reconcile()
    assert "No space left" in world.events("SaveFailed")[0].message


@pytest.mark.parametrize(
    "state", [{"exit_code": 75}, {"exit_code": 143}, {"exit_code": 137, "reason": "ContainerStatusUnknown"}]
)
@pytest.mark.parametrize("how", STOPS)
def test_a_clean_stop_is_no_warning(how, state):
    world = new_job().up()
    stop(world, how)
    end(world, 0, **state)
    world.settle()
    assert (world.events("SaveFailed"), world.status.remarks) == ([], ())
    assert says_no_step_is_lost(world) == (world.status.phase == "Suspended")


def test_a_lost_connection_gives_way_to_its_cause():
    world = new_job(3).up()
    stop(world, "suspension")
    end(world, 1, exit_code=75, message=PEER_GONE)
    end(world, 0, exit_code=75, message=DISK_FULL)
    end(world, 2, exit_code=137)
    world.settle()
    assert len(world.events("SaveFailed")) == 2
    (remark,) = world.status.remarks
    assert "No space left" in remark.message


def test_a_node_that_is_switched_off_during_the_save_is_named():
    world = new_job().up()
    worker = world.worker(0)
    stop(world, "eviction")
    world.silence_node(worker, lost=True)
    world.settle()
    assert mentions(world.events("SaveFailed")[0].message, "node n1", "worker 0")


def test_workers_that_are_killed_after_a_crash_had_nothing_to_save():
    world = new_job().up()
    world.oom(world.worker(1))
    world.reconcile()
    world.relay()
    end(world, 0, exit_code=137)
    assert world.events("SaveFailed") == []


@pytest.mark.parametrize(("ending", "warnings"), [("raises", 1), ("killed", 0)])
def test_of_a_script_that_is_not_said_to_save_only_errors_are_reported(ending, warnings):
    world = new_job(saves=False).up()
    stop(world, "suspension")
    end(world, 0, **ENDS[ending][0])
    assert len(world.events("SaveFailed")) == warnings


@pytest.mark.parametrize("trains", [False, True])
def test_a_suspension_after_a_failed_save_loses_nothing_only_if_the_job_has_trained_since(trains):
    world = new_job().up()
    stop(world, "eviction")
    end(world, 0, **ENDS["raises"][0])
    if trains:
        world.settle()
    world.policy["suspend"] = True
    world.settle()
    assert says_no_step_is_lost(world) == trains


def test_a_job_that_the_user_runs_again_starts_without_the_warning():
    world = new_job().up()
    stop(world, "Ctrl-C")
    end(world, 0, **ENDS["raises"][0])
    world.settle()
    world.stop_requested = False
    world.settle()
    assert (world.status.phase, world.status.remarks) == ("Running", ())
