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
"""The categories of a job's time, from each one's label in the metrics to its words in a legend."""
PART_DESCRIPTIONS: Final = PARTS | {
    "other_waiting": f"{PARTS['other_waiting']} (late but not persistently slow)",
    "restarts": f"{PARTS['restarts']} or waiting for nodes",
}
"""The words for each category in a sentence, which has more room than a legend."""


def time_shares(
    measured: Mapping[str, float], restart_ratio: float, repeated_ratio: float = 0.0
) -> dict[str, float]:
    """Return the fraction of a job's time for each of `PARTS`. They add up to 1.

    `measured` has the overheads as fractions of the time that was lost neither to restarts nor to repeated
    iterations. What remains is computing.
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
    """Say in one line where the time went. Unless it `is_analyzed`, computing is called "training"."""
    labels = PART_DESCRIPTIONS if is_analyzed else {**PART_DESCRIPTIONS, "computing": "training"}
    percentages = {part: round(100 * share) for part, share in shares.items()}
    rounding_error = 100 - sum(percentages.values())
    # Findings repeat the other parts, so computing takes the error if it can.
    can_take_error = percentages["computing"] + rounding_error >= 0
    percentages["computing" if can_take_error else max(shares, key=shares.__getitem__)] += rounding_error
    parts = (f"{percent}% {labels[part]}" for part, percent in percentages.items() if percent)
    return f"the job's time: {', '.join(parts)}"
