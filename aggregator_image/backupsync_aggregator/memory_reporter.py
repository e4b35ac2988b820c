"""Keeps the estimate of the job's memory up to date, and gets it to the backend even after an OOM kill."""

import logging
from typing import Final

from backupsync.analysis.memory_needs import MEBIBYTE, MemoryNeeds
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.runtime.cgroup import memory_limit_bytes
from backupsync.runtime.termination_message import write_termination_message
from backupsync.spec import BackupSyncJob
from backupsync.spec.short_forms import auto_shard_count, with_shards
from backupsync_aggregator.store.memory_estimate import copy_fits, estimate_memory
from backupsync_aggregator.store.shard_placement import ShardPlacement

MESSAGE_SECONDS: Final = 30.0
"""How long the termination message keeps the estimate, which gives the operator many polls. It is then
emptied, because the kubelet reports the end of a crashed container's log only if it is empty.
"""

_log = logging.getLogger(__name__)


class MemoryReporter:
    """Estimates how much memory the job's processes need, for the status and the termination message."""

    def __init__(self, job: BackupSyncJob, *, shards_on_cluster: bool = False) -> None:
        self.needs: MemoryNeeds | None = None
        self.placement: ShardPlacement | None = None
        self._running_spec = job.spec
        if shards_on_cluster:  # a local run, which estimates for a cluster
            job = with_shards(job, auto_shard_count(job.spec))
        self._spec = job.spec
        self._workers = job.spec.aggregation.total
        self._mirrors_per_shard = 1
        self._program_optimizer: OptimizerDescription | None = None
        self._estimated_for: tuple[bytes, int, int] | None = None
        self._copy_fits = False
        self._has_message = False
        self._published_since: float | None = None

    def on_schema(self, schema: Schema, program_optimizer: OptimizerDescription | None = None) -> None:
        """Estimate the memory for `schema`. Call this before the tensors are allocated."""
        self._program_optimizer = program_optimizer or self._program_optimizer
        optimizer = self._program_optimizer
        if optimizer is None and self._spec.has_program_optimizer:
            return
        if optimizer is not None and optimizer.couples_tensors:  # it gets no default shards
            self._spec = self._running_spec
        if self.placement is not None:
            self._mirrors_per_shard = max(self._mirrors_per_shard, self.placement.most_mirrors())
        inputs = (schema.hash, self._workers, self._mirrors_per_shard)
        if inputs == self._estimated_for:
            return
        self._estimated_for = inputs
        try:
            self.needs = estimate_memory(
                self._spec, schema, self._workers, self._mirrors_per_shard, optimizer
            )
            self._copy_fits = copy_fits(self._running_spec, schema, self._workers, optimizer)
        except Exception:  # the store explains why the manifest does not fit the model
            _log.debug("cannot estimate the memory for this model", exc_info=True)
            return
        if not self.needs.is_tiny:
            _log.info("on a cluster, %s", self.needs.describe())
            self._has_message = write_termination_message(self.needs.describe())
            self._published_since = None

    def copy_obstacle(self) -> str:
        """Return why memory does not allow a copy of the state for a background write, or ""."""
        if self.needs is None or not self._copy_fits:
            return "without mirrored shards, this job has no spare memory for a copy of its state"
        if self.placement is None:
            return _limit_obstacle("the aggregator", memory_limit_bytes(), self.needs.aggregator_mebibytes)
        for part in self.placement.parts.all:
            link = part.primary
            if obstacle := _limit_obstacle(link.name, link.hello.memory_limit, self.needs.shard_mebibytes):
                return obstacle
        return ""

    def refresh(self, schema: Schema, workers: int, now: float) -> None:
        """Update the estimate. Call this only in training: at the end, the message has the final status."""
        self._workers = workers or self._workers  # a replay reports none
        self.on_schema(schema)
        if self._published_since is None:
            self._published_since = now
        if self._has_message and now - self._published_since >= MESSAGE_SECONDS:
            write_termination_message("")
            self._has_message = False


def _limit_obstacle(process: str, limit_bytes: int | None, needed_mebibytes: int | None) -> str:
    """Return a message if the memory limit of `process` is known to be below its estimated need."""
    if limit_bytes is None or needed_mebibytes is None or limit_bytes >= needed_mebibytes * MEBIBYTE:
        return ""
    return (
        f"the memory limit of {process} is {limit_bytes // MEBIBYTE}Mi, and a copy of the state is safe only "
        f"with the estimated {needed_mebibytes}Mi"
    )
