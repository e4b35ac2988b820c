"""The one account of a job's time, which every view shows. Its parts add up to 100 %."""

from collections.abc import Mapping
from typing import Final

PARTS: Final = {
    "computing": "computing",
    "slow_workers": "waiting for slow workers",
    "other_waiting": "waiting for other workers",
    "communication": "communicating",
    "data_loading": "loading data",
    "garbage_collection": "collecting garbage",
    "checkpoints": "writing checkpoints",
    "evaluation": "evaluating",
    "missing_workers": "covering for missing workers",
    "restarts": "restarting",
    "repeated_work": "repeating lost iterations",
}
"""The categories into which a job's time is divided. Each one's label in the metrics maps to its words in a
legend."""
PART_DESCRIPTIONS: Final = PARTS | {
    "other_waiting": f"{PARTS['other_waiting']} (late but not persistently slow)",
    "restarts": f"{PARTS['restarts']} or waiting for nodes",
}
"""The words for each category of a job's time as used in sentences, where there is more room than in a
legend."""


def time_shares(
    measured: Mapping[str, float], restart_ratio: float, repeated_ratio: float = 0.0
) -> dict[str, float]:
    """Return the fraction of a job's total time for each category in `PARTS`. They add up to 1.

    `restart_ratio` and `repeated_ratio` are the fractions lost to restarts and to repeated iterations.
    `measured` has the other overheads, as fractions of the time that was not lost so. What remains is
    computing.
    """
    kept_ratio = 1 - restart_ratio - repeated_ratio
    measured_ratio = sum(measured.values())
    scale = kept_ratio / max(1.0, measured_ratio)  # parts that different ranks have measured may overlap
    shares = {part: scale * measured.get(part, 0.0) for part in PARTS}
    shares["computing"] = kept_ratio * max(0.0, 1 - measured_ratio)
    shares["restarts"] = restart_ratio
    shares["repeated_work"] = repeated_ratio
    return shares


def describe_shares(shares: Mapping[str, float], *, is_analyzed: bool = True) -> str:
    """Return one line that says where a job's time went, leaving out categories that round to 0 %.

    `shares` has the fraction of the time for each category in `PARTS`. If the overheads were not measured
    (`is_analyzed` is False), "computing" includes them, and is called "training".
    """
    labels = PART_DESCRIPTIONS if is_analyzed else {**PART_DESCRIPTIONS, "computing": "training"}
    percentages = {part: round(100 * share) for part, share in shares.items()}
    rounding_error = 100 - sum(percentages.values())
    # Findings repeat the other parts, so computing takes the error if it can.
    can_take_error = percentages["computing"] + rounding_error >= 0
    percentages["computing" if can_take_error else max(shares, key=shares.__getitem__)] += rounding_error
    parts = (f"{percent}% {labels[part]}" for part, percent in percentages.items() if percent)
    return f"the job's time: {', '.join(parts)}"
