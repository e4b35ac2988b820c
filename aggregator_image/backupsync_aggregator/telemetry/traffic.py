"""Describes for the trace what workers exchange, so that reports and `plan` can relate times to bytes."""

from typing import Final

from msgspec import structs

from backupsync.protocol.wire.schema import Schema
from backupsync.spec import AggregationSpec
from backupsync.trace import Traffic

_ONE_HOST: Final = ("ipc://", "tcp://127.", "tcp://localhost:", "tcp://[::1]:")
_TOLERANCE: Final = 0.1
"""A gradient's size has changed if it differs from the recorded one by more than this fraction. Less would
not change any advice."""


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


class GradientSize:
    """Notices when narrowing has changed the size in which workers send their gradients.

    Advice forgets its measurements at each new line. So each change must last twice as long as the previous
    one, and a size that alternates, as with a penalty in every other step, soon stops causing lines.
    """

    def __init__(self, in_full: Traffic) -> None:
        self._in_full = in_full
        self._recorded_bytes = in_full.gradient_bytes
        self._confirmed_in = in_full.iteration - 1
        """The latest iteration in which a gradient had the recorded size."""
        self._needed_iterations = 1

    def take(self, narrowed: float, iteration: int, at: float) -> Traffic | None:
        """Take the `narrowed` fraction of a gradient, and return a new trace line if one is due."""
        size = round(self._in_full.gradient_bytes * (1 - narrowed / 2))
        if abs(size - self._recorded_bytes) <= _TOLERANCE * self._recorded_bytes:
            self._confirmed_in = max(self._confirmed_in, iteration)
            return None
        if iteration - self._confirmed_in < self._needed_iterations:
            return None
        self._recorded_bytes = size
        self._confirmed_in = iteration
        self._needed_iterations *= 2
        return structs.replace(self._in_full, at=at, iteration=iteration, gradient_bytes=size)
