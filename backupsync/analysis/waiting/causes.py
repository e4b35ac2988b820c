"""The causes of waiting and their remedies, in the words that every kind of job uses."""

from typing import Final, NamedTuple


class Wording(NamedTuple):
    """The words with which reports name a cause of waiting, and suggest a fix for it."""

    title: str
    remedy: str = ""
    """Empty if the measurements fit several causes, which need different remedies."""


CAUSES: Final = {
    "compute": Wording("slow machine", "check that machine's clock speeds, temperature and other processes"),
    "contention": Wording(
        "slow machine (busy CPUs)",
        "request more CPUs, or run fewer processes on that machine",
    ),
    "throttling": Wording("slow machine (CPU limit)", "raise or remove its CPU limit"),
    "push": Wording("slow network", "check that machine's link"),
    "data": Wording(
        "data loading",
        "use more loader processes (training.loader.workers, or num_workers in your own DataLoader), "
        "prefetch more batches, or move the data to faster storage; a stream has at most one loader "
        "process, so shard it if you have not",
    ),
    "batches": Wording(
        "uneven batches",
        "give all workers examples of similar length in the same step, as docs/advanced/samplers.md shows",
    ),
    "gc": Wording(
        "garbage collection",
        "call gc.freeze() before training, or call gc.disable() and then gc.collect() in the same step on "
        "all ranks",
    ),
    "extra": Wording("work that only one rank does"),
    "unknown": Wording("unknown cause"),
}
"""The wording of each cause, by its name in the trace, the status and the metrics."""
SLOW_MACHINE: Final = frozenset({"compute", "contention", "throttling"})
CURABLE: Final = SLOW_MACHINE | {"push", "data"}
"""The causes that a new pod can fix, provided that the other workers are not affected too."""
PERSISTENT_WORKERS: Final = (
    "if the dataset stays the same between epochs, create the DataLoader once, with persistent_workers=True"
)
"""The advice for a job that loses time by starting its DataLoader's processes again and again."""
FREEZE_OBJECTS: Final = "call gc.freeze() before training"
"""The advice for a job that loses time to garbage collection although all ranks collect in the same step."""
