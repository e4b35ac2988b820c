"""What differs in the traces of earlier versions of BackupSync. All of them are read as they are."""

from collections.abc import Iterable
from typing import Final

from backupsync.trace.records import Gradient, Header, Pace, Resumed

DATA_LOADING: Final = "data_loading"
DATA_LOADING_VERSION: Final = 2
"""The version of the rules that give a mini-batch its examples and random numbers. A trace or a checkpoint
that records none under the key `DATA_LOADING` has version 1."""
_FIRST_PROTOCOL_WITH_TODAYS_INT8: Final = 6


def recorded_pace(line: Header | Resumed) -> Pace:
    """Return the pace of the learning-rate schedule, which in a trace of version 1 advanced by examples."""
    return line.pace or Pace(by_examples=True)


def changed_computation(header: Header, gradients: Iterable[Gradient]) -> str | None:
    """Say what the version that wrote a trace did differently, so that a replay can diverge; else None."""
    wire = header.manifest.get("spec", {}).get("aggregation", {}).get("wire", {})
    protocols = (gradient.protocol or 0 for gradient in gradients if gradient.outcome == "accepted")
    if wire.get("compression") == "Int8" and any(
        protocol < _FIRST_PROTOCOL_WITH_TODAYS_INT8 for protocol in protocols
    ):
        return "rounded Int8 gradients differently"
    if header.versions.get(DATA_LOADING) != str(DATA_LOADING_VERSION):
        return "read some datasets, and rounded some updates, differently"
    return None
