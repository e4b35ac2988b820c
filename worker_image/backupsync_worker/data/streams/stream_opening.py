"""Opens a stream for one process: all of it, or the worker's data shard with the means to open others."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from types import NoneType
from typing import Any, Final, Literal, NamedTuple, Self

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import DataShard, Mobility
from backupsync.reasons import Remark
from backupsync.runtime.signatures import signature_of
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.streams import hugging_face
from backupsync_worker.data.streams.data_shard_readers import DataShardOpener, DataShardReaders
from backupsync_worker.data.streams.data_shard_stream import (
    APPROXIMATE_RESUME,
    DataShardPosition,
    DataShardStream,
)
from backupsync_worker.data.streams.stream_cache import BatchCache
from backupsync_worker.data.streams.stream_progress import JobLink, StreamProgress
from backupsync_worker.data.streams.stream_reader import StreamReader
from backupsync_worker.data.streams.stream_snapshots import has_state
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.references import GENERATORS, attributes_of

Reading = Literal["first", "again", "all"]
"""How a worker reads a sharded stream. "first": it reads its data shard, which no worker has read before.
"again": it takes the data shard over from an earlier worker. "all": it reads the whole stream."""

_DIVIDED_COUNT: Final = Remark(
    reasons.WRONG_DATA,
    "the stream uses skip() or take(), and is split by files, so each data shard would skip or take a part "
    "of that count from its own files, and held-out examples would be trained on",
    'hold out whole files, or pass strategy="examples" to split_dataset_by_node',
)


class OpenStream(NamedTuple):
    """A streamed dataset (`IterableDataset`) that a worker has prepared for reading, with its reader."""

    stream: Any  # or the worker's own data shard
    read: StreamReader | DataShardReaders  # a loader process gets a copy
    progress: StreamProgress | DataShardStream
    uses_state: bool
    wrong_split: Remark | None = None


def open_stream(
    dataset: Any,
    create_reader: Callable[..., StreamReader],
    submit: Callable[[Any], "Future[Any]"],
    link: JobLink,
    own: DataShard,
    reading: Reading,
    *,
    is_other_dataset: bool,
) -> OpenStream:
    """Prepare a stream for reading: all of it, or the data shard `own` if it is sharded.

    `submit` passes a task to the returned reader, wherever it runs. `is_other_dataset` means that a script
    has switched to this dataset from another one.
    """
    saves_state = reading != "all"
    create_reader = partial(create_reader, saves_state=saves_state, cache=BatchCache())
    opener = None
    if saves_state and has_shard_method(dataset) and not is_other_dataset:
        with suppress(Exception):  # copying can raise anything
            opener = DataShardOpener(dataset)
    whole = hugging_face.streams_in(dataset)  # first, as `shard` may change the dataset
    settings = _Settings.of(dataset) if has_shard_method(dataset) else None
    data_shard = _own_data_shard(dataset, *((0, 1) if reading == "all" else own))
    KEPT_GENERATORS.collect(shard=data_shard)  # the keyword is part of the generators' seeds
    if data_shard is None or reading == "all":
        stream = dataset if data_shard is None else data_shard
        reader = create_reader(stream)
        progress = StreamProgress(reader.batching, submit, link, uses_state=reader.uses_state)
        return OpenStream(stream, reader, progress, reader.uses_state)

    parts = hugging_face.streams_in(data_shard)
    create_reader = partial(create_reader, shares_order=hugging_face.shares_shuffle_buffer(whole, parts))
    problem = _wrong_split(dataset, *own)
    if hugging_face.divides_skip_or_take(whole, parts):
        problem = _DIVIDED_COUNT
    mobility = "other-dataset" if is_other_dataset else _mobility(dataset, data_shard, opener, settings)
    readers = DataShardReaders(own, data_shard, create_reader, opener if mobility == "movable" else None)
    uses_state = readers.reader(own).uses_state
    if reading == "again" and not uses_state and mobility != "samples":
        link.notice(*APPROXIMATE_RESUME)
    position = DataShardPosition(own.total, unread=reading == "first")
    data_shard_stream = DataShardStream(dataset, readers, own, position, mobility, submit, link)
    return OpenStream(data_shard, readers, data_shard_stream, uses_state, problem)


def _own_data_shard(dataset: Any, rank: int, total: int) -> Any:
    if (split := hugging_face.node_split(dataset)) is not None:
        return dataset if split.world_size > 1 else None
    if not has_shard_method(dataset):
        return None
    if (data_shard := dataset.shard(rank, total)) is None:
        raise ProgramError(
            f"dataset: shard({rank}, {total}) has returned None; return the stream of that data shard, which "
            "may be self"
        )
    return data_shard


def has_shard_method(dataset: Any) -> bool:
    """Whether a stream has `shard(rank, total)`."""
    data_shard = getattr(dataset, "shard", None)
    # The `shard(num_shards, index)` of Hugging Face and TensorFlow divides by files, and there may be fewer
    # files than workers.
    return callable(data_shard) and not {"num_shards", "index"} <= signature_of(data_shard).parameters.keys()


def _wrong_split(dataset: Any, rank: int, total: int) -> Remark | None:
    split = hugging_face.node_split(dataset)
    if split is None or split.world_size == 1 or split == (rank, total):
        return None
    return Remark(
        reasons.WRONG_DATA,
        f"the stream was split with rank={split.rank} and world_size={split.world_size}, but this is worker "
        f"{rank} of {total}, including backup workers, so examples are repeated or never read",
        "remove split_dataset_by_node, or call it in a method shard(self, rank, total) of the dataset, as "
        "docs/advanced/streams.md shows",
    )


class _Settings(NamedTuple):
    attributes: dict[str, Any]
    digest: bytes

    @classmethod
    def of(cls, stream: Any) -> Self:
        items = attributes_of(stream).items()
        attributes = {name: value for name, value in items if not isinstance(value, (*GENERATORS, NoneType))}
        return cls(attributes, fingerprint(attributes))

    def are_those_of(self, stream: Any) -> bool:
        attributes, digest = self.of(stream)
        return digest == self.digest and all(
            attributes[name] is value for name, value in self.attributes.items()
        )


def _mobility(
    dataset: Any, data_shard: Any, opener: DataShardOpener | None, before: _Settings | None
) -> Mobility:
    if data_shard is dataset:
        # If `shard` leaves the stream as it is, only their random numbers tell the data shards apart.
        samples = before is not None and before.are_those_of(dataset)
        return "samples" if samples else "not-independent"
    if not has_state(data_shard):
        return "no-state"
    if opener is None:
        return "not-copyable"
    return "not-repeatable" if opener.has_shared_data_changed() else "movable"
