"""Creates the parameter store that a job's manifest asks for: in this process, or on shards."""

from typing import NamedTuple

from backupsync.checkpoints.state_dict_keys import has_legacy_names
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
    """Creates a job's parameter store, which holds the model's parameters and applies the updates.

    The store is in the aggregator's own process, or split over several processes (shards). Call its `fill`
    before using it, once any shards have connected.
    """

    spec: JobSpec
    saver: Saver
    threads: int
    shards: ShardPlacement | None
    groups_tensors: bool
    """Whether a job with many shards may spread tensors of similar size over them as a group, which saves
    messages (see `assign_owners`). This affects rounding, so a run that began without it is resumed and
    replayed without it."""

    def from_worker(self, state: InitialState) -> Store:
        """Create a new job's parameter store from the initial model that a worker has sent.

        Raises BackupSyncError if the manifest does not fit the model.
        """
        if self.shards is None:
            return InProcessStore.from_worker(state, self.spec, self.saver, self.threads)
        return ShardedStore.from_worker(
            state, self.spec, self.shards, self.saver, groups_tensors=self.groups_tensors
        )

    def from_checkpoint(self, loaded: LoadedCheckpoint) -> Store:
        """Create the parameter store of a job that resumes from a checkpoint.

        A checkpoint with the tensor names of BackupSync's first version is loaded into this process even in a
        job with shards, because renaming its tensors needs the whole model.
        """
        state = loaded.model_state
        if self.shards is None or not isinstance(state, SavedState) or has_legacy_names(state.schema):
            return InProcessStore(state, self.saver, self.threads)
        return ShardedStore(state, self.shards, self.saver, groups_tensors=self.groups_tensors)

    def from_migrated(self, store: InProcessStore) -> Store:
        """Return the store to train with, after an old checkpoint's tensors have been renamed in `store`.

        In a job with shards, that is a new sharded store with the same state, and otherwise `store` itself.
        """
        if self.shards is None:
            return store
        sharded = ShardedStore(store.saved(), self.shards, self.saver, groups_tensors=self.groups_tensors)
        sharded.rate = store.rate
        return sharded
