"""The colour of each part of a job's time and of each cause of waiting, in plots and on the dashboards.

Each one is readable on white and on the background of Grafana's dark theme.
"""

from typing import Final

PART_COLOURS: Final = {
    "computing": "#0072B2",
    "slow_workers": "#D55E00",
    "other_waiting": "#C4B21E",
    "communication": "#56B4E9",
    "data_loading": "#009E73",
    "garbage_collection": "#CC79A7",
    "checkpoints": "#7B5FD0",
    "evaluation": "#2F8F9D",
    "missing_workers": "#E69F00",
    "restarts": "#B0245A",
    "repeated_work": "#A0785A",
}
"""The colour of each part of a job's time, by the keys of `backupsync.analysis.waiting.time_shares.PARTS`."""
CAUSE_COLOURS: Final = {
    "compute": "#E5383B",
    "contention": "#F29A76",
    "throttling": "#94682D",
    "push": "#3D8BFF",
    "data": "#5FB236",
    "batches": "#B3A0F2",
    "gc": "#C93FC9",
    "extra": "#1FBDB8",
    "unknown": "#8E8E8E",
}
"""The colour of each cause of waiting, by the keys of `backupsync.analysis.waiting.causes.CAUSES`."""
