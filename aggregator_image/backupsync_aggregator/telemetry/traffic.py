"""Describes for the trace what workers exchange, so that reports and `plan` can relate times to bytes."""

from typing import Final

from backupsync.spec import AggregationSpec
from backupsync.trace import Traffic
from backupsync.wire.schema import Schema

_ONE_HOST: Final = ("ipc://", "tcp://127.", "tcp://localhost:", "tcp://[::1]:")


def traffic_of(
    schema: Schema, aggregation: AggregationSpec, endpoint: str, iteration: int, at: float
) -> Traffic:
    """Return the trace line with the bytes of one gradient and one parameter update, without headers."""
    wire = aggregation.wire
    gradient = schema.gradient_elements * (1 if wire.packs else schema.gradient_item_bytes(wire))
    trainable = gradient if wire.compresses else schema.section_bytes(schema.moving[: len(schema.trainable)])
    return Traffic(
        at=at,
        iteration=iteration,
        gradient_bytes=gradient,
        parameter_bytes=trainable + schema.section_bytes(schema.buffer_slots),
        shards=aggregation.shard_replicas or 1,
        one_host=endpoint.startswith(_ONE_HOST),
    )
