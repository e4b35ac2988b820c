"""Creates the parameter store that a job's manifest asks for: in this process, or on shards."""

from collections.abc import Callable
from typing import NamedTuple

from backupsync.checkpoints.state_dict_keys import has_legacy_names
from backupsync.spec import JobSpec
from backupsync.wire.chief_messages import DataPosition
from backupsync_aggregator.checkpoints.directory import LoadedCheckpoint
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.checkpoints.serialization import SavedState
from backupsync_aggregator.network.chief_link import ChiefLink
from backupsync_aggregator.network.reassembly import InitialState
from backupsync_aggregator.store.chief import InProcessChiefStore
from backupsync_aggregator.store.chief_shards import ShardedChiefStore
from backupsync_aggregator.store.in_process import InProcessStore
from backupsync_aggregator.store.shard_placement import ShardPlacement
from backupsync_aggregator.store.sharded import ShardedStore

Store = InProcessStore | ShardedStore
AnyChiefStore = InProcessChiefStore | ShardedChiefStore


class StoreFactory(NamedTuple):
    """Creates stores. Call a store's `fill` before it is used, once any shards have connected."""

    spec: JobSpec
    saver: Saver
    threads: int
    shards: ShardPlacement | None
    groups_tensors: bool
    """See `assign_owners`. A job with a chief cannot be replayed, and always does."""

    def from_worker(self, state: InitialState) -> Store:
        """Create a new job's store. Raises BackupSyncError if the manifest does not fit the model."""
        if self.shards is None:
            return InProcessStore.from_worker(state, self.spec, self.saver, self.threads)
        return ShardedStore.from_worker(
            state, self.spec, self.shards, self.saver, groups_tensors=self.groups_tensors
        )

    def for_chief(self, link: ChiefLink, position: Callable[[], DataPosition]) -> AnyChiefStore:
        """Create the store of a job with a chief, which the chief fills."""
        if self.shards is None:
            return InProcessChiefStore(self.spec, link, self.saver, position, self.threads)
        return ShardedChiefStore(self.spec, link, self.saver, position, self.shards)

    def from_checkpoint(self, loaded: LoadedCheckpoint) -> Store:
        """Create the store of a job that resumes. Tensor names of the first version need the whole model."""
        state = loaded.model_state
        if self.shards is None or not isinstance(state, SavedState) or has_legacy_names(state.schema):
            return InProcessStore(state, self.saver, self.threads)
        return ShardedStore(state, self.shards, self.saver, groups_tensors=self.groups_tensors)

    def from_migrated(self, store: InProcessStore) -> Store:
        """Return the job's store once the tensor names of the first version are migrated."""
        if self.shards is None:
            return store
        sharded = ShardedStore(store.saved(), self.shards, self.saver, groups_tensors=self.groups_tensors)
        sharded.rate = store.rate
        return sharded
