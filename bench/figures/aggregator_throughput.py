"""Benchmark `traffic`: the time to move bytes through the aggregator, vs. raw ZeroMQ.

Both send the parameters to every worker and a gradient back, in 4 MiB chunks, synchronously. BackupSync also
writes and sums the gradients and steps, so a minimal baseline that does the same is measured too, as is CURVE
encryption.
"""

from typing import Any, Final

from baselines import raw_zmq
from harness.interleaving import Start, alternate, job, program
from harness.measurement import Config, Row, Trial, ratio, row, split_budget, write
from programs.linear_model import PARAMETERS

CHUNK_BYTES: Final = 4 * 1024 * 1024
WORKERS: Final = 4
GOAL: Final = "<= 1.25"
CURVE: Final = "Tcp, CURVE"
ENDPOINTS: Final = {"Tcp": raw_zmq.TCP, "Ipc": "ipc://hub"}
SLOWER: Final = {"Tcp": 2.5, "Ipc": 1.0}
"""Relative duration of a trial; the Tcp trials include CURVE."""


def sides(workers: int, million: int) -> list[list[Start]]:
    """Return the sides for TCP and for IPC."""
    size = 4 * PARAMETERS * million

    def mine(name: str, transport: str, security: dict[str, Any] | None = None) -> Start:
        trained = {
            "entrypoint": "programs.linear_model:TrivialGradient",
            "args": {"million_parameters": million},
        }
        wire = {"transport": transport, "chunkBytes": CHUNK_BYTES}
        return job(name, trained, {"workers": workers, "wire": wire}, security)

    def beside(transport: str) -> list[Start]:
        endpoint = ENDPOINTS[transport]
        return [
            program(f"ZeroMQ {transport}", "baselines/raw_zmq.py", endpoint, workers, size, CHUNK_BYTES),
            program(
                f"floor {transport}",
                "baselines/zmq_baseline.py",
                endpoint,
                "TrivialGradient",
                workers,
                million,
                "float32",
            ),
            mine(transport, transport),
        ]

    curve = mine(CURVE, "Tcp", security={"encryption": "Curve"})
    return [[*beside("Tcp"), curve], beside("Ipc")]


def measure(config: Config) -> list[Row]:
    """Run the trials with at most four workers."""
    workers = min(WORKERS, max(config.workers))
    size = f"{workers} workers, {config.million} M parameters"
    gigabytes = workers * 8 * PARAMETERS * config.million / 1e9
    found, details = list[Row](), dict[str, list[Trial]]()
    groups, times = sides(workers, config.million), split_budget(config.seconds, list(SLOWER.values()))
    for way, group, share in zip(ENDPOINTS, groups, times, strict=True):
        trials = details[way] = alternate(group, config, share)
        raw, floor, what = f"ZeroMQ {way}", f"floor {way}", "transfer time"
        found += [
            ratio(f"{what} / raw ZeroMQ, {way}, {size}", trials, way, raw, "pyzmq", GOAL),
            ratio(f"{what}, same work, no protocol / raw ZeroMQ, {way}, {size}", trials, floor, raw, "pyzmq"),
        ]
    found.append(
        ratio(f"transfer time, CURVE / plain text, {size}", details["Tcp"], CURVE, "Tcp", "plain text")
    )
    found += [
        row(f"through one process, {side}, {size}", [gigabytes / t[side] for t in trials], "", unit="GB/s")
        for trials in details.values()
        for side in trials[0]
    ]
    write(config, "traffic", found, details)
    return found
