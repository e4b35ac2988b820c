"""Converts the checkpoints of earlier versions of BackupSync to today's form, as they are read.

An entry that an old checkpoint lacks is left out here if its reader's default is right.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgspec
import torch
from msgspec import DecodeError, Struct, msgpack

from backupsync import reasons
from backupsync.analysis.run_warnings import RunCounters
from backupsync.checkpoints.layout import trace_file
from backupsync.checkpoints.state_dict_keys import current_name
from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.protocol.wire.messages import RefusalCode
from backupsync.protocol.wire.schema import Schema
from backupsync.reasons import Remark
from backupsync.spec import JobSpec
from backupsync.spec.resume import FixedSettings
from backupsync.trace import Header
from backupsync.trace.migration import DATA_LOADING, FIRST_DATA_LOADING_WITH_TODAYS_EXAMPLES
from backupsync_aggregator.checkpoints.serialization import SavedState, saved_from, state_key
from backupsync_aggregator.round.data.data_position import Batching
from backupsync_aggregator.round.features.evaluation.evaluation_state import SavedEvaluations
from backupsync_aggregator.round.features.streams.stream_states import ESTIMATED_POSITIONS, SavedDataShard
from backupsync_aggregator.round.features.streams.stream_states import SavedState as StreamState
from backupsync_aggregator.tensors.flat_storage import copy_in, slot_view
from backupsync_aggregator.tensors.model_state import ModelState

MAY_LACK_BUFFERS: Final = "may_lack_buffers"
"""The entry that `with_current_names` adds to the progress of a checkpoint that needs `with_buffers`."""
_HEADER_BYTES: Final = 1 << 20
"""Enough for a trace's header line, which contains the manifest of at most about 100 kB."""
_OTHER_EXAMPLES: Final = Remark(
    reasons.DATA_LOADING_CHANGED,
    "the version that wrote the checkpoint read a stream differently if it seeds a global random generator, "
    "was split for one node, or uses take or skip after a shuffle; with such a stream, the current epoch "
    "repeats some examples and leaves out others, and held-out examples may have been trained on",
    "no action is needed for other data; otherwise start a new job if every example matters",
)


def with_current_names(
    document: dict[str, Any], tensors: dict[str, torch.Tensor]
) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """Remove the activation checkpointing wrapper, which the first version kept, from the tensors' names."""
    if all(current_name(key) == key for key in tensors):
        return document, tensors
    schema = [
        entry
        | {"name": current_name(entry["name"]), "aliases": list(map(current_name, entry.get("aliases", ())))}
        for entry in document["schema"]
    ]
    progress = document["progress"] | {MAY_LACK_BUFFERS: True}
    renamed = {current_name(key): tensor for key, tensor in tensors.items()}
    return document | {"schema": schema, "progress": progress}, renamed


def with_buffers(
    state: ModelState | SavedState, schema: Schema, moving: Buffer
) -> tuple[SavedState, list[Remark]]:
    """Add the buffers inside activation checkpointing, which the first version did not save.

    `schema` and `moving` are a worker's initial model. Raises Rejected if that differs in anything else.
    """
    saved = saved_from(state) if isinstance(state, ModelState) else state
    known = {entry.name for entry in saved.schema.entries}
    new = [entry.name for entry in schema.buffers if entry.name not in known]
    without_new = Schema(tuple(entry for entry in schema.entries if entry.name not in new))
    if without_new.hash != saved.schema.hash:
        difference = saved.schema.difference(without_new)
        raise Rejected(RefusalCode.SCHEMA, f"the worker's model differs from the job's: {difference}")
    if not new:
        return saved, []
    given = copy_in(moving)
    buffers = {
        state_key(slot.entry): slot_view(given, slot) for slot in schema.moving if slot.entry.name in new
    }
    document = {**saved.document, "schema": msgspec.to_builtins(schema.entries)}
    names = ", ".join(new[:3]) + (", ..." if len(new) > 3 else "")
    warning = Remark(
        reasons.BUFFERS_BEGUN_ANEW,
        f"buffers inside activation checkpointing ({names}) were reset, because the version that wrote the "
        "checkpoint did not save them",
        "no action is needed: batch normalization statistics settle within about 50 iterations",
    )
    return SavedState(saved.spec, schema, document, {**saved.tensors, **buffers}), [warning]


class MigratedProgress(NamedTuple):
    """A checkpoint's progress in today's form, and what the resumed job must warn of."""

    progress: dict[str, Any]
    warnings: list[Remark]


def migrate_progress(
    stored: Mapping[str, Any],
    spec: JobSpec,
    first_header: Header | None = None,
    read_head: Callable[[str, int], bytes] = lambda *_: b"",
) -> MigratedProgress:
    """Infer what an old checkpoint's progress does not record. Raises BackupSyncError.

    `first_header` is that of the job's first trace, and `read_head` reads a file beside the checkpoints.
    """
    progress = dict(stored)
    warnings = []
    if "batching" not in stored:
        progress["batching"] = msgspec.to_builtins(_batching(stored, spec, first_header))
    if "evaluations" not in stored:
        progress["evaluations"] = msgspec.to_builtins(_evaluations(stored, spec))
    if "settings" not in stored and (settings := _traced_settings(stored, read_head)):
        progress["settings"] = msgspec.to_builtins(settings)
    if "gradients" not in stored.get("schedule", {}):
        gradients = -(-stored.get("examples", 0) // progress["batching"]["batch_size"])
        progress["schedule"] = stored.get("schedule", {}) | {"gradients": gradients}
    stream = stored.get("stream", {})
    if stream.get("shards") and stream.get("total") is None:
        data_shards, is_estimated = _data_shards(stored, spec)
        saved = msgspec.to_builtins(data_shards, str_keys=True)
        progress["stream"] = {"shards": saved, "total": len(data_shards)}
        if is_estimated:
            warnings.append(ESTIMATED_POSITIONS)
    # A dataset with a length has the same examples under all versions of data loading.
    may_be_in_stream = stored.get("batches_per_epoch") is None and finished_batches(stored) > 0
    if may_be_in_stream and stored.get(DATA_LOADING, 1) < FIRST_DATA_LOADING_WITH_TODAYS_EXAMPLES:
        warnings.append(_OTHER_EXAMPLES)
    return MigratedProgress(progress, warnings)


def finished_batches(progress: Mapping[str, Any]) -> int:
    """Return how many mini-batches a checkpoint has left behind."""
    handed_out: int = progress.get("next_ticket", 0)
    return handed_out - len(progress.get("returned", ()))


def _batching(progress: Mapping[str, Any], spec: JobSpec, first_header: Header | None) -> Batching:
    manifest = {} if first_header is None else first_header.manifest
    first_size = manifest.get("spec", {}).get("training", {}).get("batchSize")
    divided = progress.get("divided_batch_size")
    size = divided or _infer_batch_size(progress, spec, first_size)
    return replace(Batching.of(spec), batch_size=size, divided=bool(divided))


def _infer_batch_size(progress: Mapping[str, Any], spec: JobSpec, first_size: int | None) -> int:
    """Infer the batch size from the counts in `progress`; the job started with `first_size`, if known."""
    current_size = spec.training.batch_size
    examples: int = progress.get("examples", 0)
    batches: float | None = progress.get("schedule", {}).get("gradients")
    if not batches:
        return first_size or current_size
    per_epoch = progress.get("batches_per_epoch")
    epochs = progress["next_ticket"] // per_epoch if per_epoch else (spec.training.epochs or 1)
    full_batches = batches - epochs * spec.aggregation.steps  # an epoch's last ticket may be short
    for size in (first_size, current_size):
        if size is not None and full_batches * size <= examples <= batches * size:
            return size
    if first_size is not None:  # the size had changed before, and the position was not translated then
        return current_size
    if not examples % batches:
        return int(examples // batches)
    raise BackupSyncError(
        f"spec.training.batchSize = {current_size}: the job was stopped with mini-batches of about "
        f"{examples / batches:.0f} examples, and its checkpoint is too old to record the exact size; resume "
        "with the previous batchSize, and change it after the next checkpoint"
    )


def _evaluations(progress: Mapping[str, Any], spec: JobSpec) -> SavedEvaluations:
    """Count an evaluation as due if the checkpoint's last update scheduled one, and a result is missing."""
    counters = RunCounters.load(progress.get("account"))
    results = counters.evaluated + counters.unevaluated
    return SavedEvaluations(due=results < _count_scheduled(progress, spec), has_worked=counters.evaluated > 0)


def _count_scheduled(progress: Mapping[str, Any], spec: JobSpec) -> int:
    """Return how many evaluations were scheduled, if a checkpoint's last update scheduled one; else 0."""
    evaluation = spec.training.evaluation
    iteration: int = progress.get("iteration", 0)
    if evaluation.every_iterations and not iteration % evaluation.every_iterations:
        return iteration // evaluation.every_iterations
    tickets_between: int = (evaluation.every_epochs or 0) * (progress.get("batches_per_epoch") or 0)
    if not tickets_between:
        return 0
    scheduled, tickets_since = divmod(finished_batches(progress), tickets_between)
    return scheduled if tickets_since < spec.aggregation.workers else 0


def _traced_settings(
    progress: Mapping[str, Any], read_head: Callable[[str, int], bytes]
) -> FixedSettings | None:
    try:
        header, _, _ = read_head(trace_file(progress["epoch"]), _HEADER_BYTES).partition(b"\n")
        spec = json.loads(header)["manifest"]["spec"]
        return FixedSettings(
            seed=spec["training"]["seed"],
            local_steps=spec["aggregation"].get("localSteps") or 1,
            init_from=spec["training"].get("initFrom"),
        )
    except (ValueError, KeyError):
        return None


class _DataShardWithState(Struct):
    """A data shard in a checkpoint that has only those of which a worker had sent a `state_dict`."""

    position: int
    state: StreamState | None


class _StreamBatching(Struct):
    shards: int


class _Snapshot(Struct):
    """The part of a stream's saved state that says into how many data shards the stream was divided."""

    batching: _StreamBatching


def _data_shards(progress: Mapping[str, Any], spec: JobSpec) -> tuple[dict[int, SavedDataShard], bool]:
    """Return all data shards of a stream, and whether the positions of some are only estimated."""
    stored = msgspec.convert(progress["stream"]["shards"], dict[int, _DataShardWithState], str_keys=True)
    totals = set()
    for data_shard in stored.values():
        with suppress(DecodeError):
            if data_shard.state is not None:
                totals.add(msgpack.decode(data_shard.state.data, type=_Snapshot).batching.shards)
    total = totals.pop() if len(totals) == 1 else spec.aggregation.total
    known = {index: data_shard for index, data_shard in stored.items() if index < total}
    missing = total - len(known)
    unaccounted = max(0, finished_batches(progress) - sum(entry.position for entry in known.values()))
    # The mini-batches that the checkpoint does not account for are divided evenly among the missing ones.
    estimate = _DataShardWithState(unaccounted // max(1, missing), None)
    data_shards = {}
    for index in range(total):
        data_shard = known.get(index, estimate)
        data_shards[index] = SavedDataShard(data_shard.position, data_shard.state, (), data_shard.position)
    return data_shards, missing > 1
