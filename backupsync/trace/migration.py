"""What differs in the traces of earlier versions of BackupSync. All of them are read as they are."""

from collections.abc import Iterable
from typing import Final

from backupsync.trace.records import Gradient, Header, Noticed, Pace, Resumed

DATA_LOADING: Final = "data_loading"
DATA_LOADING_VERSION: Final = 3
"""The version of the rules that give a mini-batch its examples and random numbers. A trace or a checkpoint
that records none under the key `DATA_LOADING` has version 1."""
FIRST_DATA_LOADING_WITH_TODAYS_EXAMPLES: Final = 2
"""Version 3 changed only the numbers of generators with their own seed, and orders that came from a clock."""
_SAME_AUGMENTATION: Final[str] = "SameAugmentation"
"""The reason with which version 2 warned that several workers had a generator with the same seed."""
_GRADIENTS_ROUNDED: Final[str] = "GradientsRounded"
"""The reason with which earlier versions warned that they sent float64 gradients in a lower precision."""
_FIRST_PROTOCOL_WITH_TODAYS_INT8: Final = 6


def recorded_pace(line: Header | Resumed) -> Pace:
    """Return the pace of the learning-rate schedule, which in a trace of version 1 advanced by examples."""
    return line.pace or Pace(by_examples=True)


def changed_computation(header: Header, gradients: Iterable[Gradient], noted: Iterable[object]) -> str | None:
    """Say what the version that wrote a trace did differently, so that a replay can diverge; else None."""
    wire = header.manifest.get("spec", {}).get("aggregation", {}).get("wire", {})
    accepted = [gradient for gradient in gradients if gradient.outcome == "accepted"]
    protocols = (gradient.protocol or 0 for gradient in accepted)
    if wire.get("compression") == "Int8" and any(
        protocol < _FIRST_PROTOCOL_WITH_TODAYS_INT8 for protocol in protocols
    ):
        return "rounded Int8 gradients differently"
    warned_of = {line.reason for line in noted if isinstance(line, Noticed)}
    if _GRADIENTS_ROUNDED in warned_of:
        return "sent the gradients of a float64 model as float32"
    version = header.versions.get(DATA_LOADING, "1")
    if version == str(DATA_LOADING_VERSION):
        return None
    if version != str(FIRST_DATA_LOADING_WITH_TODAYS_EXAMPLES):
        return "read some datasets, and rounded some updates, differently"
    has_warned = _SAME_AUGMENTATION in warned_of
    could_not_warn = len({gradient.rank for gradient in accepted}) == 1
    if has_warned or could_not_warn:
        return "drew other numbers from any generator that the program has seeded and keeps"
    return None
