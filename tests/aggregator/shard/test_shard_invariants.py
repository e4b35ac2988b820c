"""The invariants of training with shards, under arbitrary delays and faults in arbitrary order.

The real aggregator, shards and workers run on the simulated network. `CheckedTraining` checks that a gradient
counts only when the shards have all of it, finite, and that workers see only whole versions of the parameters
that one `ModelState` has after the same gradients. In the end the job must make progress and leak nothing.
"""

import sys

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from hypothesis_examples import examples
from safetensors.torch import load_file
from simulations.simulated_sharded_job import AGGREGATOR

from backupsync_aggregator.round.events import MemberId, ProgramFinished

from .checked_training import CheckedTraining, same

SHARDS = 3
RANKS, INDEXES = st.integers(0, 2), st.integers(0, SHARDS - 1)
ACTIONS = st.sampled_from([10, 40, 100, 250])
"""How many deliveries and turns follow a rule. An iteration takes about 100."""


class HostileNetwork(RuleBasedStateMachine):
    """Three workers and three shards on a network that delays, corrupts and cuts."""

    job = mirrors = None

    @initialize(
        backups=st.integers(0, 2),
        adapter=st.booleans(),
        compression=st.sampled_from([None, "BFloat16"]),
        clip=st.sampled_from([None, 20.0]),
        evaluates=st.sampled_from([2, 1000]),
        faster=st.booleans(),
        seed=st.integers(0, 2**32),
    )
    def begin(self, backups, adapter, compression, clip, evaluates, faster, seed):
        self.training = CheckedTraining(
            adapter=adapter,
            shards=SHARDS,
            workers=3 - backups,
            backups=backups,
            mirrors=self.mirrors,
            fields={"adaptiveWait": faster, "overlapForward": faster},
            wire={"compression": compression},
            training={
                "clipMeanNorm": clip,
                "emaDecay": 0.9,
                "maxLeftOut": 1,
                "evaluation": {"everyIterations": evaluates},
            },
            checkpoint={"everyIterations": 3, "best": {"metric": "loss", "direction": "Minimize"}},
        )
        self.job, self.network = self.training.job, self.training.job.network
        self.job.checkpoints = str(self.job.folder / "checkpoints")
        self.job.shards_write = bool(seed % 2)
        self.network.random.seed(seed)
        self.job.start()

    # ---- the network ---------------------------------------------------------------------------------

    @rule(actions=ACTIONS)
    def run(self, actions):
        for _ in range(actions):
            if not self.network.act():
                self.network.now += 0.1

    @rule(rank=RANKS, index=INDEXES, pair=st.integers(0, 2), back=st.booleans(), actions=ACTIONS)
    def delay(self, rank, index, pair, back, actions):
        """Hold back chunks, parameters, reports, commands, commits or tickets."""
        worker, shard = f"worker {rank}", self.job.live[index]
        ends = [(worker, shard), (shard, AGGREGATOR), (worker, AGGREGATOR)][pair]
        self.network.delayed = {*sorted(self.network.delayed)[:1], ends[::-1] if back else ends}
        self.run(actions)

    @rule(actions=ACTIONS)
    def end_delays(self, actions):
        self.network.delayed.clear()
        self.run(actions)

    @rule(actions=ACTIONS)
    def corrupt(self, actions):
        self.training.corrupts = True
        self.run(actions)

    @rule(rank=RANKS, index=st.none() | INDEXES, actions=ACTIONS)
    def cut(self, rank, index, actions):
        self.network.cut(f"worker {rank}", AGGREGATOR if index is None else self.job.live[index])
        self.run(actions)

    @precondition(lambda self: not self.network.delayed)
    @rule()
    def heartbeats_are_due(self):
        self.network.now += 61
        self.run(100)

    # ---- workers and backend -------------------------------------------------------------------------

    @rule(rank=RANKS, plan=st.sampled_from(["unfreeze", "skip"]), actions=ACTIONS)
    def plan(self, rank, plan, actions):
        self.training.plans[rank].append(plan)
        self.run(actions)

    @rule(rank=RANKS, actions=ACTIONS)
    def restart(self, rank, actions):
        self.network.kill(f"worker {rank}")
        self.run(actions)
        self.job.start_worker(rank)

    @rule(index=INDEXES, actions=ACTIONS)
    def move(self, index, actions):
        self.job.add_attempt(index)
        self.run(actions)

    # ---- invariants ----------------------------------------------------------------------------------

    @invariant()
    def no_shard_is_lost_and_all_apply_the_same_gradients(self):
        assert not self.job.loss
        self.training.check_shards()

    @invariant()
    def evaluations_see_whole_versions(self):
        assert not self.training.mistakes

    def teardown(self):
        if self.job is not None:
            with self.job:
                if sys.exc_info()[0] is None:
                    self.every_worker_gets_a_gradient_accepted()
                    self.the_job_ends_with_the_reference()
                    self.nothing_leaks()

    def every_worker_gets_a_gradient_accepted(self):
        self.network.delayed.clear()
        self.training.corrupts = True
        self.network.run_until(lambda: len(self.job.service._round.members) == 3)
        for rank in range(3):
            others = [f"worker {other}" for other in range(3) if other != rank]
            self.network.delayed = {(name, AGGREGATOR) for name in others[: self.job.desired.backup_workers]}
            before = self.accepted(rank)
            self.network.run_until(lambda rank=rank, before=before: self.accepted(rank) > before)
        self.network.delayed.clear()

    def accepted(self, rank):
        return self.job.service._round.members[MemberId(rank, 1)].accepted

    def the_job_ends_with_the_reference(self):
        self.job.service._loop._events.append(ProgramFinished(MemberId(2, 1), "enough"))
        self.job.finish()
        self.evaluations_see_whole_versions()
        final, folder = self.training.versions[-1], self.job.folder / "checkpoints"
        assert same(load_file(folder / "model.safetensors"), final)
        assert all(same(model.state_dict(), final) for model in self.job.models.values())
        best = self.job.service._saver.best.written.iteration
        assert same(load_file(folder / "model-best.safetensors"), self.training.averages[best])

    def nothing_leaks(self):
        """Only the accepted gradients of the unfinished iteration remain."""
        self.job.service._shards.links.flush()
        self.network.run_for(0.2)
        gradients = self.job.store.gradients
        accepted = {gradient.serial for gradient in gradients._held.values() if gradient.accepted}
        assert gradients._transfers.keys() == accepted
        assert not self.job.service._loop._dispatcher._holding
        for index, name in enumerate(self.job.live):
            part = self.job.servers[name].parts[index]
            assert part.workers._gradients.keys() <= accepted
            assert part.workers._connections.keys() <= part._mirrors
            assert not part._state._snapshots
        assert len(set(self.training.applied)) == len(self.training.applied)


class FailingShards(HostileNetwork):
    """The same with mirrors, whose shards are also killed, frozen and cut off from each other."""

    mirrors = True

    @rule(index=INDEXES, with_worker=st.booleans(), actions=ACTIONS)
    def lose_machine(self, index, with_worker, actions):
        self.restore_copies(actions)
        self.network.kill(self.job.shard(index))
        if with_worker:
            self.restart(index, actions)
        self.run(actions)
        self.job.add_attempt(index)

    @rule(index=INDEXES, actions=ACTIONS, frozen=ACTIONS)
    def suspect_wrongly(self, index, actions, frozen):
        self.restore_copies(actions)
        self.job.freeze(self.job.shard(index))
        self.run(frozen)
        self.network.frozen.clear()

    @rule(index=INDEXES, actions=ACTIONS)
    def cut_mirror(self, index, actions):
        self.restore_copies(actions)
        self.job.train(2)  # after a move, the mirror has to connect first
        self.network.cut(self.job.shard((index + 1) % SHARDS), self.job.live[index])
        self.network.run_until(lambda: not self.job.mirrored)

    def restore_copies(self, actions):
        """Wait until the job can survive another fault."""
        self.network.delayed.clear()
        newest = [self.job.shard(index) for index in range(SHARDS)]

        def restored():
            connected = self.job.parts.links.connected
            for link in connected:
                link.retry_at = 0.0
            return self.job.mirrored and self.job.live == newest and len(connected) == SHARDS

        self.job.train(1)
        self.network.run_until(restored)
        self.run(self.network.random.randrange(actions))


TestHostileNetwork, TestFailingShards = HostileNetwork.TestCase, FailingShards.TestCase
TestHostileNetwork.settings = TestFailingShards.settings = settings(
    max_examples=examples(8),
    stateful_step_count=15,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
