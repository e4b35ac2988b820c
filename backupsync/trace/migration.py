"""What differs in the traces of earlier versions of BackupSync. All of them are read as they are."""

from collections.abc import Iterable
from typing import Final

from backupsync.trace.records import REDISTRIBUTED_NOTE, Gradient, Header, Iteration, Pace, Resumed

DATA_LOADING: Final = "data_loading"
REDISTRIBUTION: Final = "redistribution"
RULE_VERSIONS: Final = {DATA_LOADING: 2, REDISTRIBUTION: 2}
"""The versions of the rules that give a mini-batch its examples and random numbers, and that compute an
update without some workers. A file that does not record one has version 1."""
_FIRST_PROTOCOL_WITH_TODAYS_INT8: Final = 6


def recorded_pace(line: Header | Resumed) -> Pace:
    """Return the pace of the learning-rate schedule, which in a trace of version 1 advanced by examples."""
    return line.pace or Pace(by_examples=True)


def changed_computation(
    header: Header, gradients: Iterable[Gradient], iterations: Iterable[Iteration]
) -> str | None:
    """Say what the version that wrote a trace did differently, so that a replay can diverge; else None."""
    outdated = {name for name, version in RULE_VERSIONS.items() if header.versions.get(name) != str(version)}
    wire = header.manifest.get("spec", {}).get("aggregation", {}).get("wire", {})
    protocols = (gradient.protocol or 0 for gradient in gradients if gradient.outcome == "accepted")
    if wire.get("compression") == "Int8" and any(
        protocol < _FIRST_PROTOCOL_WITH_TODAYS_INT8 for protocol in protocols
    ):
        return "rounded Int8 gradients differently"
    if DATA_LOADING in outdated:
        return "read some datasets, and rounded some updates, differently"
    if REDISTRIBUTION in outdated and any(line.note == REDISTRIBUTED_NOTE for line in iterations):
        return "computed the mini-batches of missing workers differently"
    return None
