"""With mirrors, the other shards take over from one that fails, whatever the moment."""

import math
from collections import Counter
from itertools import product

import pytest
import torch
from message_facts import mentions
from safetensors.torch import load_file
from simulations.simulated_sharded_job import AGGREGATOR, ShardedJob, job_with

from backupsync.analysis.mirrors import choose_mirrors
from backupsync.planner.lifecycle.job.completion import DRAIN_SECONDS
from backupsync.protocol.wire import shard_messages as shard
from backupsync.runtime.exit_codes import Exit
from backupsync.trace import Gradient
from backupsync_aggregator import event_loop

from .checked_training import CheckedTraining, same
from .test_faults_at_every_step import on_its_way, with_checkpoints

CLIPPED = {"clipMeanNorm": 20.0, "emaDecay": 0.9}


def places(job: ShardedJob) -> list[tuple[int, int | None]]:
    return [(part.primary, part.mirror) for part in job.status.parts]


@pytest.mark.parametrize("fault", ["killed", "frozen"])
@pytest.mark.parametrize("moment", range(0, 160, 16))
def test_a_machine_is_lost_and_every_update_is_applied_once(fault, moment):
    training = CheckedTraining(mirrors=True, backups=1, training=CLIPPED)
    with training.job as job:
        job.network.random.seed(moment)
        job.start().train(3)
        for _ in range(moment):
            job.network.act()
        if fault == "killed":
            job.network.kill("worker 1")
            job.network.kill(job.shard(1))
        else:
            job.network.frozen.add("worker 1")
            job.freeze(job.shard(1))
        job.train(3)
        training.check_shards()
        assert places(job) == [(0, None), (2, None), (2, 0)]
        accepted = [line for line in job.lines(Gradient) if line.outcome == "accepted"]
        assert [line.ticket for line in accepted][:10] == training.applied[:10]
        assert [line.place for line in accepted] == [0, 1] * (len(accepted) // 2)


def test_gradients_are_sent_again_and_not_computed_again():
    training = CheckedTraining(mirrors=True)
    with training.job as job:
        job.start().train(2)
        job.network.run_until(lambda: on_its_way(job, job.shard(2), shard.MeanPiece))
        job.network.kill(job.shard(1))
        job.train(2)
        assert {line.outcome for line in job.lines(Gradient)} == {"accepted"}
        assert sorted(training.applied) == list(range(8))


def test_a_replacement_is_filled_while_the_job_trains_and_has_the_same_bits():
    with ShardedJob(mirrors=True, wire={"compression": "Int8"}, training=CLIPPED) as job:
        job.start().train(2)
        job.network.kill(job.shard(1))
        job.train(1)
        assert [one.state for one in job.status.shards] == ["Live", "Lost", "Live"]
        new = job.add_attempt(1)
        job.network.delayed |= {(job.shard(0), new), (job.shard(2), new)}
        job.network.run_until(lambda: on_its_way(job, new, shard.Restore))
        job.train(3)
        assert places(job) == [(0, None), (2, None), (2, 0)]
        job.network.delayed.clear()
        job.network.run_until(lambda: places(job) == [(0, 1), (1, 2), (2, 0)])
        job.desire(suspend=True)
        job.network.run_until(lambda: job.ended)
        job.network.run_for(1)
        for index in range(3):
            one, other = (job.servers[job.shard(at % 3)].parts[index]._state for at in (index, index + 1))
            torch.testing.assert_close(one.tensors(), other.tensors(), rtol=0, atol=0)


def test_a_shard_holds_only_one_snapshot_at_a_time():
    with ShardedJob(mirrors=True, shards=2) as job:
        job.start().train(2)
        job.network.kill(job.shard(1))
        job.train(1)
        job.add_attempt(1)
        filling = set()

        def restored() -> bool:
            filling.add(sum(not mirror.filled for part in job.parts.all for mirror in part.mirrors))
            return job.mirrored

        job.network.run_until(restored)
        assert filling == {0, 1}


def withhold_the_result_of_shard_1(job: ShardedJob, monkeypatch) -> None:
    monkeypatch.setattr(event_loop, "LINGER_SECONDS", math.inf)  # as if a backend waited for the scripts
    job.start().network.run_until(lambda: job.ended)
    job.network.delayed |= {(job.shard(1), f"worker {rank}") for rank in range(2)}
    job.network.run_until(lambda: not len(job.store.shards))
    job.network.run_for(1)


@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_the_final_parameters_come_from_the_mirror_of_a_shard_that_fails_to_send_them(fault, monkeypatch):
    training = CheckedTraining(mirrors=True, training={"iterations": 2})
    with training.job as job:
        withhold_the_result_of_shard_1(job, monkeypatch)
        (job.network.kill if fault == "killed" else job.freeze)(job.shard(1))
        job.finish()
        assert [same(model.state_dict(), training.versions[2]) for model in job.models.values()] == [True] * 2


def test_the_job_waits_for_scripts_whose_final_parameters_are_slow_to_arrive(monkeypatch):
    with ShardedJob(training={"iterations": 2}) as job:
        withhold_the_result_of_shard_1(job, monkeypatch)
        scripts = job.service._loop._parts.scripts
        assert not scripts._after_loop
        job.network.run_for(DRAIN_SECONDS)
        assert {member.rank for member in scripts._after_loop} == {0, 1}


@pytest.mark.parametrize("also_lost", ["shard 2.1", AGGREGATOR])
def test_a_worker_that_cannot_get_the_final_parameters_raises(also_lost, monkeypatch):
    with ShardedJob(mirrors=True, training={"iterations": 2}) as job:
        withhold_the_result_of_shard_1(job, monkeypatch)
        job.network.kill(job.shard(1))
        job.network.kill(also_lost)
        job.finish()
        assert mentions(str(job.exit_code("worker 0")), "final parameters", "model.safetensors")


def test_a_wrongly_suspected_shard_discards_its_state_and_is_filled_again():
    training = CheckedTraining(mirrors=True)
    with training.job as job:
        job.start().train(2)
        before, stale = job.live, job.servers[job.shard(0)].parts[0]
        job.freeze(job.shard(0))
        job.train(3)
        job.network.frozen.clear()
        job.network.run_until(lambda: job.mirrored and job.live == before)
        job.train(2)
        assert job.servers[job.shard(0)].parts[0] is not stale


def test_the_last_copy_is_kept_on_suspicion_and_its_loss_ends_the_aggregator():
    with CheckedTraining(mirrors=True).job as job:
        job.start().train(2)
        job.network.kill(job.shard(1))
        job.train(2)
        job.freeze(job.shard(2))
        job.network.run_for(5)
        assert places(job) == [(0, None), (2, None), (0, None)]
        job.network.frozen.clear()
        job.train(2)
        job.network.kill(job.shard(2))
        job.network.run_until(lambda: job.loss)
        assert mentions(job.loss, "shard 2 (attempt 1)")


@pytest.mark.parametrize(
    ("after", "message", "shards_write", "resumes_with_mirrors"),
    [(2, shard.Read, False, None), (2, shard.Save, True, True), (2, shard.SquaredNorm, True, None)],
)
def test_a_checkpoint_continues_across_a_failover(after, message, shards_write, resumes_with_mirrors):
    sections = {"training": CLIPPED | {"iterations": 2}, "checkpoint": {"everyIterations": 2}}
    training = CheckedTraining(mirrors=True, **sections)
    with with_checkpoints(training.job) as job:
        job.shards_write = shards_write
        job.start()
        job.network.run_until(lambda: job.iteration == after and on_its_way(job, job.shard(1), message))
        job.network.kill(job.shard(1))
        job.finish()
        model = job.folder / "checkpoints" / "model.safetensors"
        assert same(load_file(model), training.versions[2])
        model.unlink()
        job.network.close()
        with ShardedJob(mirrors=resumes_with_mirrors, **sections) as resumed:
            resumed.checkpoints, resumed.epoch = job.checkpoints, 1
            resumed.start().finish()
            assert same(load_file(model), training.versions[2])


def test_a_drained_shard_hands_over_at_once_and_stays_a_mirror_until_it_is_replaced():
    with CheckedTraining(mirrors=True).job as job:
        job.start().train(1)
        old = job.shard(0)
        job.signals[old].count = 1
        job.network.run_until(lambda: places(job)[0] == (1, 0))
        job.add_attempt(0)

        def replaced() -> bool:
            assert job.mirrored
            return not job.network.processes[old].alive

        job.network.run_until(replaced)
        assert job.exit_code(old) == Exit.FENCED
        job.train(2)
        assert places(job) == [(0, 1), (1, 2), (2, 0)]


@pytest.mark.parametrize("mirrors", [None, True])
def test_a_terminated_shard_exits_as_replaced_however_slowly_its_messages_arrive(mirrors):
    """The operator may see the exit before the aggregator's status, and then tells a move by its code."""
    with ShardedJob(mirrors=mirrors, workers=1) as job:
        job.start().train(1)
        old = job.network.processes[job.shard(0)]
        job.signals[old.name].count = 1
        job.add_attempt(0)

        def has_exited() -> bool:
            if old.alive and old.can_run():  # it handles each message before the next one arrives
                old.take_turn()
            return not old.alive

        job.network.run_until(has_exited)
        assert old.result == Exit.FENCED
        job.train(1)


@pytest.mark.parametrize(("seconds", "primary"), [(0.89, 2), (0.91, 1)], ids=["faster", "too little gain"])
def test_a_slow_shard_hands_its_part_over_for_as_long_as_that_is_faster(seconds, primary):
    with CheckedTraining(mirrors=True).job as job:
        job.start().train(1)
        timings = job.parts.timings
        timings._shards[1].lagging, timings.iteration_seconds = 3, 1.0
        job.train(2)
        assert (places(job)[1], job.status.shards[1].slow) == ((2, 1), False)
        timings.windows, timings.iteration_seconds = timings.windows + 1, seconds
        job.train(2)
        assert (places(job)[1][0], job.status.shards[1].slow) == (primary, primary == 2)


@pytest.mark.parametrize(("seconds", "windows", "primary"), [(610, 101, 1), (610, 99, 2), (0, 101, 2)])
def test_a_slow_shard_gets_its_part_back_after_ten_minutes_and_100_windows(seconds, windows, primary):
    with CheckedTraining(mirrors=True).job as job:
        job.start().train(1)
        placement = job.service._shards.placement
        timings = job.parts.timings
        timings._shards[1].lagging = 3
        job.train(2)
        assert places(job)[1] == (2, 1)
        slow = placement._slow
        placement._slow = slow._replace(since=slow.since - seconds, window=slow.window - windows)
        job.train(2)
        assert places(job)[1][0] == primary


@pytest.mark.parametrize("shards", range(2, 7))
def test_a_mirror_is_on_another_node_wherever_the_shards_allow_it(shards):
    for nodes in product("abc", repeat=shards):
        mirrors, crowded = choose_mirrors(nodes), max(Counter(nodes).values())
        together = sum(nodes[mirror] == node for node, mirror in zip(nodes, mirrors, strict=True))
        assert all(index != mirror for index, mirror in enumerate(mirrors))
        assert together == max(0, crowded - 2 * (shards - crowded))
        assert max(Counter(mirrors).values()) == (2 if shards / 2 < crowded < shards else 1)


@pytest.mark.parametrize("shards", [None, 1])
def test_mirrors_need_two_shards(shards):
    with pytest.raises(ValueError, match=r"mirrorShards.*shards is 1.*2 or more"):
        job_with({"workers": 1, "shards": shards, "mirrorShards": True}, {})


def test_a_commit_that_has_waited_for_the_shards_does_not_restart_its_workers_timeout():
    with ShardedJob(mirrors=True, backups=1) as job:
        job.start().train(2)
        holding = job.service._loop._dispatcher._holding
        job.network.delayed.add(("worker 2", job.shard(1)))
        job.network.run_until(lambda: any(peer.member.rank == 2 for peer in holding))
        (peer,) = (peer for peer in holding if peer.member.rank == 2)
        job.network.frozen.add("worker 2")
        last_seen = peer.seen
        job.network.now += 1
        job.network.run_until(lambda: peer not in holding)
        assert peer.seen == last_seen
