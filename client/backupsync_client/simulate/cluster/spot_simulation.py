"""Runs a job on spot machines, and measures how much of the machine time that it pays for trains.

The real planner replaces the pods. All machines are equally fast, so no single iteration is timed. The
aggregator's node is never lost, and the planner sees no shards: their loss is a return to the checkpoint.

The markets have the rates of two public traces, those of Bamboo (Thorpe et al., NSDI 2023;
github.com/uclasystem/bamboo, MIT licence). Each follows a fleet on AWS that keeps asking for its full size,
for eleven hours.
"""

import math
import random
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import count
from typing import Final, NamedTuple

from msgspec import Struct

from backupsync.analysis.mirrors import choose_mirrors
from backupsync.checkpoints.background_write import LONGEST_DELAY_SECONDS
from backupsync.planner.stragglers.samples import Samples
from backupsync.spec import WireSpec
from backupsync_client.simulate.cluster.backend import Backend
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scheduler import Cluster, Node
from backupsync_client.simulate.cluster.simulation import TICK_SECONDS
from backupsync_client.simulate.straggler_rules import EPOCH, START_TIME

COPY_SECONDS: Final = 60.0
"""The time to replace a lost shard and copy its state. Machines lost within it count as lost together."""
_SILENT_SECONDS: Final = 2 * WireSpec().heartbeat_seconds
"""How long a job waits for a worker on a lost machine before others take over its examples."""


class MachineChange(NamedTuple):
    """The names of the spot machines that a job gains and loses at one moment. No name is ever reused."""

    seconds: float
    """When the change happens, in seconds since the job's start, at which it has all of its machines."""
    added: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()


class SpotMarket(Struct, frozen=True, kw_only=True, rename="camel"):
    """The rates at which spot machines are lost and replaced, in bursts that come at random times."""

    losses_per_hour: float
    lost_share: float
    """The mean fraction of the running machines that are lost in one burst."""
    arrivals_per_hour: float
    replaced_share: float
    """The mean fraction of the missing machines that are replaced in one burst."""

    def draw(self, machines: int, seconds: float, choose: random.Random) -> Iterator[MachineChange]:
        """Yield random changes over `seconds` for a job that wants `machines`. The first adds them all."""
        names = (f"spot-{number}" for number in count())
        running = [next(names) for _ in range(machines)]
        yield MachineChange(0.0, added=tuple(running))
        bursts_per_hour = self.losses_per_hour + self.arrivals_per_hour
        now = 0.0
        while (now := now + choose.expovariate(bursts_per_hour / 3600)) < seconds:
            if choose.random() < self.losses_per_hour / bursts_per_hour:
                lost = choose.sample(running, _burst_size(len(running), self.lost_share, choose))
                running = [name for name in running if name not in lost]
                yield MachineChange(now, lost=tuple(lost))
            else:
                size = _burst_size(machines - len(running), self.replaced_share, choose)
                added = [next(names) for _ in range(size)]
                running += added
                yield MachineChange(now, added=tuple(added))


def _burst_size(machines: int, mean_share: float, choose: random.Random) -> int:
    """Draw how many of `machines` one burst affects. It varies about as much as in Bamboo's traces."""
    share = choose.uniform(0.0, 2 * mean_share)
    return sum(choose.random() < share for _ in range(machines))


P3: Final = SpotMarket(losses_per_hour=7.2, lost_share=0.088, arrivals_per_hour=6.8, replaced_share=0.242)
"""The spot market's rates in Bamboo's public trace of 32 AWS p3 machines, of which 75 % run on average."""
G4DN: Final = SpotMarket(losses_per_hour=4.6, lost_share=0.121, arrivals_per_hour=4.4, replaced_share=0.106)
"""The spot market's rates in Bamboo's public trace of 24 AWS g4dn machines, of which 53 % run on average."""


class SpotJobResult(Struct, frozen=True, kw_only=True, rename="camel"):
    """The outcome of one job on spot machines. Machine time is summed over the machines."""

    paid_seconds: float
    trained_seconds: float
    """The machine time of the steps that were kept, if a pass takes time in proportion to its batch."""
    trained_seconds_fixed_pass: float
    """The same if the extra, smaller batches of missing workers each take as long as a full one."""
    lost_machines: int
    returns_to_checkpoint: int
    longest_standstill_seconds: float
    failure: str | None


def simulate_spot_job(
    job: Job, changes: Iterable[MachineChange], pull_seconds: float, choose: random.Random
) -> SpotJobResult:
    """Simulate a job for `job.hours`, or until it fails. `choose` draws the machines of its shards."""
    return _SpotRun(job, pull_seconds, choose).run(deque(changes))


def takes_both_copies(
    lost: Collection[str], machines: Sequence[str], shards: int, choose: random.Random
) -> bool:
    """Draw whether the `lost` machines hold both copies of a part, with shards spread evenly."""
    order = choose.sample(machines, len(machines))
    nodes = choose.sample([order[index % len(order)] for index in range(shards)], shards)
    mirrors = choose_mirrors(tuple(nodes))
    return any(node in lost and nodes[mirror] in lost for node, mirror in zip(nodes, mirrors, strict=True))


class _Write(NamedTuple):
    trained: tuple[float, float]
    ends_at: float
    is_in_background: bool


class _SpotRun:
    def __init__(self, job: Job, pull_seconds: float, choose: random.Random) -> None:
        self._job = job
        self._choose = choose
        self._backend = Backend(job, Cluster(nodes=(), pull_seconds=pull_seconds))
        self._training = self._backend.training
        self._now = START_TIME
        self._pause_seconds = 0.0
        """How long training must still pause. It counts down only while the job has enough workers."""
        self._lost_at: dict[str, float] = {}
        """When each machine that ran a worker, and therefore shards, was lost."""
        self._lost_machines = 0
        self._returns_to_checkpoint = 0
        self._paid_seconds = 0.0
        self._trained = (0.0, 0.0)
        """The two estimates of `SpotJobResult`: `trained_seconds` and `trained_seconds_fixed_pass`."""
        self._saved = self._trained
        self._due_at = START_TIME + job.checkpoint_seconds
        self._write: _Write | None = None
        self._trained_at = START_TIME
        self._longest_standstill_seconds = 0.0

    def run(self, changes: deque[MachineChange]) -> SpotJobResult:
        samples = Samples(at=START_TIME, epoch=EPOCH)
        end = START_TIME + self._job.hours * 3600
        while self._now < end and self._backend.failure is None:
            while changes and START_TIME + changes[0].seconds <= self._now:
                self._change_machines(changes.popleft())
            self._backend.advance(self._now, samples)
            self._now += TICK_SECONDS
            self._account_for_tick()
        trained_seconds, trained_seconds_fixed_pass = self._trained
        return SpotJobResult(
            paid_seconds=self._paid_seconds,
            trained_seconds=trained_seconds,
            trained_seconds_fixed_pass=trained_seconds_fixed_pass,
            lost_machines=self._lost_machines,
            returns_to_checkpoint=self._returns_to_checkpoint,
            longest_standstill_seconds=self._longest_standstill_seconds,
            failure=self._backend.failure,
        )

    def _change_machines(self, change: MachineChange) -> None:
        scheduler = self._backend.scheduler
        pods = (member.pod for member in self._training.live().values())
        in_use = [pod.node for pod in pods if pod.node in scheduler.nodes]
        if lost := [node for node in in_use if node in change.lost]:
            self._charge_loss(lost, in_use)
        for node in change.lost:
            scheduler.lose_node(node, self._now)
        self._lost_machines += len(change.lost)
        scheduler.nodes |= dict.fromkeys(change.added, Node(1.0))

    def _charge_loss(self, lost: list[str], in_use: list[str]) -> None:
        """Charge a pause to redo the iteration, or a return to the checkpoint if a part is lost."""
        job = self._job
        recent = [node for node, at in self._lost_at.items() if self._now - at <= COPY_SECONDS]
        self._lost_at |= dict.fromkeys(lost, self._now)
        if takes_both_copies([*lost, *recent], [*in_use, *recent], job.pods, self._choose):
            self._returns_to_checkpoint += 1
            self._trained = self._saved
            self._pause_seconds = job.start_seconds + WireSpec().timeout_seconds + job.save_seconds
            self._lost_at.clear()
            self._write = None
            self._due_at = self._now + self._pause_seconds + job.checkpoint_seconds
            return
        if self._write is not None and self._write.is_in_background:  # the failover cancels it
            self._write = None
            self._due_at = self._now
        if (survivors := len(in_use) - len(lost)) < job.workers:
            self._pause_seconds += _SILENT_SECONDS + job.step_seconds * job.workers / max(1, survivors)

    def _account_for_tick(self) -> None:
        self._paid_seconds += TICK_SECONDS * len(self._backend.scheduler.nodes)
        if self._training.can_train():
            paused_seconds = min(self._pause_seconds, TICK_SECONDS)
            self._pause_seconds -= paused_seconds
            self._train(TICK_SECONDS - paused_seconds)
        self._longest_standstill_seconds = max(self._longest_standstill_seconds, self._now - self._trained_at)
        if self._write is None and self._now >= self._due_at and self._trained_at == self._now:
            self._begin_write()
        if self._write is not None and self._now >= self._write.ends_at:
            self._saved = self._write.trained
            self._due_at = self._write.ends_at + self._job.checkpoint_seconds
            self._write = None

    def _begin_write(self) -> None:
        """Begin the checkpoint that is due, but wait a limited time while a lost shard is restored."""
        job = self._job
        has_all_copies = all(self._now - at > COPY_SECONDS for at in self._lost_at.values())
        if has_all_copies or self._now - self._due_at >= min(LONGEST_DELAY_SECONDS, job.checkpoint_seconds):
            self._write = _Write(self._trained, self._now + job.save_seconds, has_all_copies)
            self._pause_seconds += job.background_save_seconds if has_all_copies else job.save_seconds

    def _train(self, seconds: float) -> None:
        """Add `seconds` for each live worker, even a backup, to the machine time that has trained."""
        if not seconds:
            return
        live = len(self._training.live())
        passes = math.ceil(self._job.workers / live)
        proportional, fixed_pass = self._trained
        proportional += seconds * live
        fixed_pass += seconds * max(live, self._job.workers) / passes
        self._trained = (proportional, fixed_pass)
        self._trained_at = self._now
        self._training.end_step(self._now)
