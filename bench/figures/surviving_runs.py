"""The runs of `surviving_machines`: systems that go on training after any number of machines is lost."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from harness import network_namespaces as network
from harness.interleaving import endless
from harness.pattern_sides import ALL_SIDES, TEMPLATE
from msgspec.structs import replace

from backupsync.protocol.control_api import PartStatus
from backupsync.protocol.launch_config import ShardLaunch
from backupsync_client.local.aggregator_client import UnreachableError
from figures.lost_machines import SCALE, BaselineRun, MirroredRun, Update
from figures.mirrored_shards import paced_job
from figures.shard_links import MACHINES

BATCH_SIZE: Final = 32
"""The template's. It is large enough for nearly equal shares."""


class SurvivingBaseline(BaselineRun):
    """torchft or torchrun. Each machine that is left computes one mini-batch per iteration."""

    def replace_lost(self) -> None:
        """Do nothing, because every machine has the whole state."""

    def has_recovered(self) -> bool:
        """Whether exactly the running machines took part in the last update."""
        return bool(self.updates) and self.updates[-1].live == len(self.ranks)

    def trained_examples(self, updates: Sequence[Update]) -> int:
        """Return the examples that were trained from the first of these updates to the last."""
        return (updates[-1].completed - updates[0].completed) * updates[-1].live * BATCH_SIZE


class RedistributingRun(MirroredRun):
    """The template's job with the policy Redistribute. `fixed_share` is that of `PacedByExamples`."""

    def __init__(
        self,
        directory: Path,
        first: int,
        fixed_share: float = 0.0,
        backups: int = 1,
        min_batch_size: int | None = BATCH_SIZE // 2,
    ) -> None:
        self._min_batch_size = min_batch_size
        self._fixed_share = fixed_share
        self._backups = backups
        super().__init__(directory, first)
        self._shard_ranks = list(range(MACHINES))
        """The machine of each shard."""

    def manifest(self) -> dict[str, Any]:
        """Return the job."""
        program, aggregation = paced_job(SCALE, mirrors=True)
        arguments = program["args"] | {"batch_size": BATCH_SIZE, "fixed_share": self._fixed_share}
        program = {"entrypoint": "programs.paced_model:PacedByExamples", "args": arguments}
        aggregation |= ALL_SIDES[TEMPLATE].aggregation or {}
        aggregation |= {"workers": MACHINES - self._backups, "backupWorkers": self._backups}
        aggregation |= {"belowQuorum": {"policy": "Redistribute"}}
        return endless(program, aggregation, batchSize=BATCH_SIZE, minBatchSize=self._min_batch_size)

    def replace_lost(self) -> None:
        """Like the operator, start each lost shard on the machine with the fewest. The workers stay pending.

        The lost machines cannot return afterwards.
        """
        shards = [launch for _, launch in self._placed if isinstance(launch, ShardLaunch)]
        lost = [shard for shard in shards if self._shard_ranks[shard.index] not in self.ranks]
        for shard in lost:
            self.attempts[shard.index] += 1
        self._announce()
        for shard in lost:
            rank = min(self.ranks, key=self._shard_ranks.count)
            self._shard_ranks[shard.index] = rank
            launch = replace(shard, attempt=self.attempts[shard.index])
            call = network.on_machine(self.first + rank, network.run_launch, (launch,))
            self._spawn(rank, f"shard-{shard.index}-{launch.attempt}", call)

    def has_recovered(self) -> bool:
        """Whether exactly the running machines are live, and all copies are restored."""
        if not self.updates or self.updates[-1].live != len(self.ranks):
            return False
        try:
            parts = network.call_on_machine(self.first, self._client.status).parts
        except UnreachableError:
            return False
        return bool(parts) and all(is_restored(part, len(self.ranks)) for part in parts)

    def trained_examples(self, updates: Sequence[Update]) -> int:
        """Return the examples that were trained from the first of these updates to the last."""
        return updates[-1].examples - updates[0].examples


def is_restored(part: PartStatus, machines: int) -> bool:
    """Whether a part is on its own shard and has a mirror, on another machine if there is one."""
    is_apart = machines == 1 or not part.same_node
    return part.primary == part.index and part.mirror is not None and is_apart


SurvivingRun = SurvivingBaseline | RedistributingRun
