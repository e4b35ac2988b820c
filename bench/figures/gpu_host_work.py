"""Benchmark `gpu`: the copies, waits and host time of a ResNet-50 step, on the mock CUDA runtime."""

import sys
import tempfile
from pathlib import Path
from typing import Final

from harness.local_runs import BENCH, manifest, running, updates
from harness.measurement import Config, Row, row, write

from figures.regression import checkout

MOCK: Final = (sys.executable, str(BENCH.parent / "tests" / "mock_cuda" / "run.py"))
STEPS: Final = 9
UNITS: Final = {
    "to_device": "copies to the GPU",
    "to_host": "copies to the host",
    "to_host_bytes": "bytes to the host",
    "events": "events",
    "waits": "waits",
    "host_ms": "ms on the host",
}


def counts(compression: str, source: Path | None) -> list[dict[str, float]]:
    """Return what one worker logs for each step, with the code in `source` or in this checkout."""
    aggregation = {"workers": 1, "wire": {"compression": compression, "transport": "Tcp"}}
    program = {"entrypoint": "programs.gpu_program:ResNet"}
    job = manifest("gpu", program, aggregation, STEPS, batchSize=128, device="cuda", loader={"workers": 1})
    with (
        tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory,
        running(job, Path(directory), source=source, wrapper=MOCK) as run,
    ):
        return [update.logged or {} for update in updates(run.finish())]


def measure(config: Config) -> list[Row]:
    """Count with this checkout and with the commit `config.against`."""
    with checkout(config.against) as earlier:
        details = {
            f"{'Int8' if compression == 'Int8' else 'float32'}, {version}": counts(compression, source)
            for compression in ("None", "Int8")
            for version, source in ((config.against, earlier), ("now", None))
        }
    found = [
        row(f"ResNet-50 step on the mock GPU, {case}", [step[name] for step in steps], "", unit=unit)
        for name, unit in UNITS.items()
        for case, steps in details.items()
    ]
    write(config, "gpu", found, details)
    return found
