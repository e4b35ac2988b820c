"""Benchmark `options`: the effect of each wire option, changed one at a time.

Chunk sizes are compared over TCP, where every byte is sent. Overlap with backward is measured with a large
mini-batch: a chunked gradient is sent during backward, a single chunk only afterwards.
"""

from typing import Any, Final

from harness.interleaving import alternate, job
from harness.measurement import Config, Row, Trial, ratio, split_budget, write

from figures import iteration_time

WORKERS: Final = 4
MEBIBYTE: Final = 1024 * 1024
BFLOAT: Final = {"dtype": "bfloat16"}
TCP: Final = {"transport": "Tcp"}


def chunked(*sizes: float) -> dict[str, dict[str, Any]]:
    """Return TCP wire settings for these chunk sizes in MiB."""
    return {f"Tcp, chunks of {size:g} MiB": TCP | {"chunkBytes": int(size * MEBIBYTE)} for size in sizes}


GROUPS: Final[list[dict[str, dict[str, Any]]]] = [
    {"Auto": {}, "Tcp": TCP, "Ipc": {"transport": "Ipc"}, "Auto, bfloat16": BFLOAT},
    {"Tcp": TCP, "Tcp, bfloat16": TCP | BFLOAT, **chunked(0.25, 1)},
    {"Tcp": TCP, **chunked(2, 16, 64)},
]
"""Groups of named wire settings. The first of each group is its baseline."""
ONE_CHUNK_MILLION: Final = 15
"""Millions of parameters whose gradient fits into one chunk of the largest size."""
BATCH: Final = 64
"""Large enough that computing a gradient takes at least as long as sending it."""
OVERLAPPED: Final = "Tcp, sent during backward"
SEQUENTIAL: Final = "Tcp, sent after backward"


def overlap(config: Config, workers: int, seconds: float) -> list[Trial]:
    """Compare sending gradients during backward with sending them afterwards."""
    trained, training = (
        iteration_time.model_program(min(ONE_CHUNK_MILLION, config.million)),
        {"batchSize": BATCH},
    )
    wires = {OVERLAPPED: TCP, SEQUENTIAL: TCP | {"chunkBytes": 64 * MEBIBYTE}}
    sides = [
        job(name, trained, {"workers": workers, "wire": wire}, **training) for name, wire in wires.items()
    ]
    return alternate(sides, config, seconds)


def measure(config: Config) -> list[Row]:
    """Run the trials and compare each option with its baseline."""
    workers, times = (
        min(WORKERS, max(config.workers)),
        split_budget(config.seconds, [1.0] * (len(GROUPS) + 1)),
    )
    found, details = list[Row](), list[list[Trial]]()
    for group in GROUPS:
        sides = [
            job(name, iteration_time.model_program(config.million), {"workers": workers, "wire": wire})
            for name, wire in group.items()
        ]
        trials, (plain, *changed) = alternate(sides, config, next(times)), group
        size = f"{workers} workers, {config.million} M parameters"
        found += [
            ratio(f"option, iteration, {name} / {plain}, {size}", trials, name, plain, plain)
            for name in changed
        ]
        details.append(trials)
    details.append(overlap(config, workers, next(times)))
    size = f"{workers} workers, {min(ONE_CHUNK_MILLION, config.million)} M parameters, {BATCH} examples"
    found.append(
        ratio(
            f"option, iteration, {OVERLAPPED} / after it, {size}",
            details[-1],
            OVERLAPPED,
            SEQUENTIAL,
            "one chunk",
        )
    )
    write(config, "options", found, details)
    return found
