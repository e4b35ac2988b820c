"""Creates the parameter store that a job's manifest asks for: in this process, or on shards."""

from typing import NamedTuple

from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.directory import LoadedCheckpoint
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.checkpoints.serialization import SavedState
from backupsync_aggregator.network.reassembly import InitialState
from backupsync_aggregator.store.in_process import InProcessStore
from backupsync_aggregator.store.shard_placement import ShardPlacement
from backupsync_aggregator.store.sharded import ShardedStore

Store = InProcessStore | ShardedStore


class StoreFactory(NamedTuple):
    """Creates a job's store. Call that store's `fill` before using it, once any shards have connected."""

    spec: JobSpec
    saver: Saver
    threads: int
    shards: ShardPlacement | None

    def from_worker(self, state: InitialState, program_optimizer: OptimizerDescription | None) -> Store:
        """Create a new job's store. Raises BackupSyncError if the manifest does not fit the model."""
        if self.shards is None:
            return InProcessStore.from_worker(state, self.spec, program_optimizer, self.saver, self.threads)
        return ShardedStore.from_worker(state, self.spec, program_optimizer, self.shards, self.saver)

    def from_checkpoint(self, loaded: LoadedCheckpoint) -> Store:
        """Create the parameter store of a job that resumes from a checkpoint."""
        state = loaded.model_state
        if self.shards is None or not isinstance(state, SavedState):
            return InProcessStore(state, self.saver, self.threads)
        return ShardedStore(state, self.shards, self.saver)
