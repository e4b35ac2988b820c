"""Keeps the estimate of the job's memory up to date, and gets it to the backend even after an OOM kill."""

import logging
from typing import Final

from backupsync.memory_needs import MemoryNeeds
from backupsync.runtime.termination_message import write_termination_message
from backupsync.spec import BackupSyncJob
from backupsync.spec.short_forms import auto_shard_count, with_shards
from backupsync.wire.schema import Schema
from backupsync_aggregator.store.memory_estimate import estimate_memory
from backupsync_aggregator.store.shard_placement import ShardPlacement

MESSAGE_SECONDS: Final = 30.0
"""How long the container's termination message keeps the memory estimate after the status has it too, which
gives the operator many polls to read it. The message is then emptied, because the kubelet reports the end of
a crashed container's log only if it is empty."""

_log = logging.getLogger(__name__)


class MemoryReporter:
    """Estimates how much memory the job's processes need, for the status and the termination message.

    The estimate is renewed whenever the model's tensors, the number of workers or the mirrors per shard
    change.
    """

    def __init__(self, job: BackupSyncJob) -> None:
        self.needs: MemoryNeeds | None = None
        self.placement: ShardPlacement | None = None
        if job.spec.aggregation.shards == "Auto":  # a local run, which estimates for a cluster
            job = with_shards(job, auto_shard_count(job.spec))
        self._spec = job.spec
        self._workers = job.spec.aggregation.total
        self._mirrors_per_shard = 1
        self._estimated_for: tuple[bytes, int, int] | None = None
        self._has_message = False
        self._published_since: float | None = None

    def on_schema(self, schema: Schema) -> None:
        """Estimate how much memory the job's processes need for a model with the tensors in `schema`.

        Call this before the tensors are allocated. Unless it is tiny, the estimate goes into the container's
        termination message, which survives an OOM kill.
        """
        if self.placement is not None:
            self._mirrors_per_shard = max(self._mirrors_per_shard, self.placement.most_mirrors())
        inputs = (schema.hash, self._workers, self._mirrors_per_shard)
        if inputs == self._estimated_for:
            return
        self._estimated_for = inputs
        try:
            self.needs = estimate_memory(self._spec, schema, self._workers, self._mirrors_per_shard)
        except Exception:  # the store explains why the manifest does not fit the model
            _log.debug("cannot estimate the memory for this model", exc_info=True)
            return
        if not self.needs.is_tiny:
            _log.info("on a cluster, %s", self.needs.describe())
            self._has_message = write_termination_message(self.needs.describe())
            self._published_since = None

    def refresh(self, schema: Schema, workers: int, now: float) -> None:
        """Follow a job that trains. Once it has ended, the termination message is its final status."""
        self._workers = workers or self._workers  # a replay reports none
        self.on_schema(schema)
        if self._published_since is None:
            self._published_since = now
        if self._has_message and now - self._published_since >= MESSAGE_SECONDS:
            write_termination_message("")
            self._has_message = False
