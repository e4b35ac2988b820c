"""Refuses a resume with other data than the checkpoint's, or reads that data from its start.

A dataset that only has another length is left to `resuming.py`.
"""

from typing import Final

from msgspec import UnsetType, structs

from backupsync import reasons
from backupsync_aggregator.round import events
from backupsync_aggregator.round.data import resuming
from backupsync_aggregator.round.data.data_position import TicketPosition
from backupsync_aggregator.round.features.streams import data_shards, streams
from backupsync_aggregator.round.features.streams.stream_states import SavedStream
from backupsync_aggregator.round.job.termination import end
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.trace_lines import warn_once

_OTHER_START: Final = (
    "the stream begins with other examples than when the job was stopped, as with other files, another "
    "transformation or a seed from the clock"
)


def on_ready(state: State, event: events.MemberReady) -> None:
    """Compare what a worker reports about its data with the checkpoint, before the job continues there."""
    if state.conclusion is not None or isinstance(event.dataset_length, UnsetType):
        return
    other_kind = "" if state.dataset_reported else _describe_other_kind(state, event)
    has_other_start = streams.note_checked(state, event)
    if not other_kind and not has_other_start:
        return
    fact = other_kind or _OTHER_START
    only_data_shards = not other_kind and event.mobility is not None
    if not state.finished_at_start:  # any data will do
        _restart(state, event, only_data_shards=only_data_shards)
    elif state.spec.checkpoint.changed_data != "Restart":
        _refuse(state, fact, "set spec.checkpoint.changedData to Restart")
    elif state.position_checked and not only_data_shards:  # the script's first mini-batch is already assigned
        _refuse(state, fact, "pass the data to attach()")
    else:
        _restart(state, event, only_data_shards=only_data_shards)
        fact += ", so the job reads its data from the start (checkpoint.changedData)"
        warn_once(state, reasons.DATA_CHANGED, fact, "no action is needed if the data was changed on purpose")


def _describe_other_kind(state: State, event: events.MemberReady) -> str:
    """Say how the worker's kind of data differs from the checkpoint's, or return "" if it may be the same."""
    before = state.origin.batching
    saved = state.origin.stream
    is_stream = event.dataset_length is None
    is_sharded = event.mobility is not None
    if before is None:
        return ""
    if is_stream and (before.length is not None or state.tickets.per_epoch is not None):
        kinds = ("a stream", "a dataset with a length")
    elif not is_stream and before.streamed:
        kinds = ("a dataset with a length", "a stream")
    elif is_stream and saved.shards and not is_sharded:
        kinds = ("a stream without a method shard", "a sharded stream")
    elif is_sharded and saved.starts and not saved.shards:
        kinds = ("a sharded stream", "a stream without a method shard")
    else:
        return ""
    return "the data is now {}, but was {} when the job was stopped".format(*kinds)


def _refuse(state: State, fact: str, way_to_restart: str) -> None:
    message = (
        f"{fact}, so continuing at the checkpoint's position would repeat some examples and leave out "
        f"others; resume with the previous data, or {way_to_restart} and resume to read the new data from "
        "its start with the same weights, optimizer and schedule"
    )
    end(state, "Failed", reasons.DATA_CHANGED, message)


def _restart(state: State, event: events.MemberReady, *, only_data_shards: bool) -> None:
    if only_data_shards:
        data_shards.restart(state)
        return
    if state.position_checked:
        return
    before = state.origin.batching
    assert before is not None
    streams.forget_stream(state)
    state.position_checked = True
    state.tickets.per_epoch = event.batches_per_epoch
    state.tickets.limit = None
    resuming.move(state, before, TicketPosition(0), event.batches_per_epoch)
    state.origin = structs.replace(state.origin, stream=SavedStream())
