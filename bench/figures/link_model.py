"""Calculates the iteration times of DDP and of the template if only steps and links take time."""

from collections.abc import Iterator, Sequence
from typing import Final

from programs.real_shapes import FORWARD_SHARE, Layer, shares

GIGABITS: Final = 25
_BYTES_PER_SECOND: Final = GIGABITS * 1e9 / 8
BUCKET_BYTES: Final = 25 * 2**20
FIRST_BUCKET_BYTES: Final = 2**20
"""DDP's defaults."""


def _seconds_per_byte(machines: int) -> float:
    """Return the link's time for each byte of a model, of which one machine's share stays where it is."""
    return (machines - 1) / machines / _BYTES_PER_SECOND


def _backward(layers: Sequence[Layer], step_seconds: float) -> Iterator[tuple[Layer, float]]:
    """Yield each layer, with the time from the start of the backward pass until its gradient is complete."""
    now = 0.0
    for layer, share in zip(layers[::-1], shares(layers)[::-1], strict=True):
        now += (1 - FORWARD_SHARE) * step_seconds * share
        yield layer, now


def ddp_seconds(layers: Sequence[Layer], step_seconds: float, machines: int, value_bytes: int = 4) -> float:
    """Return DDP's time with a ring all-reduce of each bucket, in which a value takes `value_bytes`."""
    link_free_at = 0.0
    values = 0
    capacity = FIRST_BUCKET_BYTES
    for number, (layer, computed_at) in enumerate(_backward(layers, step_seconds), 1):
        values += layer.parameters
        if 4 * values >= capacity or number == len(layers):
            link_free_at = max(link_free_at, computed_at) + 2 * values * value_bytes * _seconds_per_byte(
                machines
            )
            values = 0
            capacity = BUCKET_BYTES
    return FORWARD_SHARE * step_seconds + link_free_at


def template_seconds(layers: Sequence[Layer], step_seconds: float, machines: int) -> float:
    """Return the template's time: gradients to the shards, their mean to the mirrors, and parameters back."""
    seconds_per_byte = _seconds_per_byte(machines)
    link_free_at = 0.0
    for layer, computed_at in _backward(layers, step_seconds):
        value_bytes = 2 if layer.kind == "product" else 4
        link_free_at = max(link_free_at, computed_at) + layer.parameters * value_bytes * seconds_per_byte
    link_free_at += 4 * sum(layer.parameters for layer in layers) / machines / _BYTES_PER_SECOND
    computed_at = 0.0
    for layer, share in zip(layers, shares(layers), strict=True):
        link_free_at += 4 * layer.parameters * seconds_per_byte
        computed_at = max(computed_at, link_free_at) + FORWARD_SHARE * step_seconds * share
    return computed_at
