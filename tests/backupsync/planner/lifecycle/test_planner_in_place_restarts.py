"""A requested in-place restart may take as long as a start, and never counts as a crash."""

import pytest
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.planner.lifecycle import with_restart
from backupsync.planner.lifecycle.types.observed import Observed, ReplicaId
from backupsync.planner.stragglers.types import NodeSuspicion, RankRecord, StragglerHistory


def asked_to_restart(*, pods: bool, start_seconds: float = 0.0) -> World:
    """Worker 1 has restarted as requested and is loading its data again."""
    world = World(workers=2, backups=1, backoffLimit=0)
    world.pods = pods
    world.reconcile()
    world.boot()
    world.aggregator.members.clear()
    world.reconcile()
    world.now += start_seconds
    world.boot()
    world.train()
    world.reconcile()
    world.status = with_restart(world.status, 1, start=0)
    world.reconcile()
    if not pods:  # otherwise it uses exec, which only the aggregator sees when it rejoins
        world.exit(world.worker(1), 75)
        world.reconcile()
        world.replicas[world.worker(1)] = structs.replace(world.replicas[world.worker(1)], phase="Running")
    world.freeze(world.worker(1))
    world.reconcile()
    return world


@pytest.mark.parametrize("pods", [True, False])
def test_a_program_that_starts_slowly_is_waited_for(pods):
    world = asked_to_restart(pods=pods)
    world.now += 290
    world.reconcile()
    id_ = ReplicaId("worker", 1, 1)
    assert world.worker(1) == id_
    world.unfreeze(id_)
    world.replicas[id_] = structs.replace(world.replicas[id_], starts=1)
    world.boot()
    world.train()
    world.reconcile()
    assert (world.worker(1), world.status.restarts) == (id_, ())
    assert world.history(1).crashes_total == 0
    world.freeze(id_)
    world.reconcile()
    world.now += 61
    world.reconcile()
    assert world.status.phase == "Failed", "once it has come back it hangs like any other"


@pytest.mark.parametrize("pods", [True, False])
def test_a_worker_that_does_not_rejoin_is_replaced_without_a_crash_count(pods):
    world = asked_to_restart(pods=pods)
    world.now += 300
    world.reconcile()
    assert world.worker(1).attempt == 2
    assert (world.history(1).crashes_total, world.history(1).losses_total) == (0, 1)


def test_a_restart_may_take_twice_as_long_as_the_start_before():
    world = asked_to_restart(pods=True, start_seconds=400.0)
    world.now += 790
    world.reconcile()
    assert world.worker(1).attempt == 1
    world.now += 10
    world.reconcile()
    assert world.worker(1).attempt == 2


def test_a_crash_in_the_middle_of_a_restart_is_not_the_programs_fault():
    world = asked_to_restart(pods=True)
    world.exit(world.worker(1), 1, "OSError: the port is taken")
    world.reconcile()
    assert (world.status.phase, world.worker(1).attempt) == ("Running", 2)
    assert world.history(1).crashes_total == 0


# ---- placement of replacements


def on_nodes(slow: int | None = None, others: tuple[str, ...] = ()) -> World:
    world = World(workers=2, backups=1, backoffLimit=9)
    world.pods = True
    world.up()
    for id_, replica in world.replicas.items():
        world.replicas[id_] = structs.replace(replica, node=f"n{id_.rank}")
    records = (RankRecord(rank=slow, attempt=1, straggler=True),) if slow is not None else ()
    suspicion = NodeSuspicion(node="n7", weight=1.0, at=world.now)
    world.status = structs.replace(
        world.status, stragglers=StragglerHistory(ranks=records, nodes=(suspicion,))
    )
    observe = world.observe
    world.observe = lambda: _with_suspects(observe(), others)  # type: ignore[method-assign]
    return world


def _with_suspects(observed: Observed, others: tuple[str, ...]) -> Observed:
    return structs.replace(observed, suspect_nodes=others)


@pytest.mark.parametrize("end", ["exit", "vanish", "delete", "freeze"])
def test_every_replacement_avoids_suspected_nodes(end):
    world = on_nodes(others=("n8",))
    getattr(world, end)(world.worker(1), *((1,) if end == "exit" else ()))
    world.reconcile()
    world.now += 61
    world.reconcile()
    (member,) = (m for m in world.status.members if m.rank == 1)
    crashed_on = ("n1",) if end in ("exit", "freeze") else ()
    assert (member.attempt, member.avoid) == (2, (*crashed_on, "n7", "n8"))


def test_a_stragglers_replacement_also_avoids_its_node():
    world = on_nodes(slow=1)
    world.exit(world.worker(1), 1)
    world.reconcile()
    (member,) = (m for m in world.status.members if m.rank == 1)
    assert member.avoid == ("n1", "n7")
