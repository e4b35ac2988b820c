"""Benchmark `diagnosis-prometheus`: how soon Prometheus names a node of an unchanged torchrun command.

Each job has two torchrun nodes on this machine, and nothing of BackupSync but its environment variables.
"""

import json
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlencode
from urllib.request import urlopen

from baselines.ddp_baseline import free_port
from harness.local_runs import environment
from harness.measurement import Config, Row, row, write
from harness.side_processes import Command, Process, kill, spawn
from programs.diagnosis_script import STARTED_FILE, Case

from figures.diagnosis import KINDS, SCRIPT

NODES: Final = 2
SCRAPE_SECONDS: Final = 15
"""That of the chart's Prometheus."""
_NODE_OF: Final = "* on (rank) group_left (rank_node)"
FAULTS: Final = {
    "one-1.4": (
        "a node that is 1.4 times slower",
        f"(backupsync_worker_slow == 1) {_NODE_OF} backupsync_ddp_worker_info",
        "<= 180",
    ),
    "stuck-loader": (
        "the node of a hung rank",
        f"backupsync_ddp_hang_seconds {_NODE_OF} backupsync_ddp_missing_rank_info",
        "<= 90",
    ),
}
"""What Prometheus must name, the query for it, and the goal in seconds."""
_TIMEOUT_SECONDS: Final = 600


@contextmanager
def _torchrun(case: Case, variables: Mapping[str, str]) -> Iterator[tuple[Path, list[Process]]]:
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as name, ExitStack() as stack:
        directory = Path(name)
        launcher = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={NODES}"]
        launcher += [f"--nproc-per-node={case.ranks // NODES}", f"--master-port={free_port()}"]
        processes = []
        for node in range(NODES):
            own = {"BACKUPSYNC_NODE": f"node-{node}", "GLOO_SOCKET_IFNAME": "lo", **variables}
            command = Command(
                [*launcher, f"--node-rank={node}", SCRIPT, json.dumps(case)], environment() | own
            )
            processes.append(spawn(command, directory / f"{node}.out", directory / f"{node}.log"))
            stack.callback(kill, processes[-1])
        yield directory, processes


@contextmanager
def _prometheus(target_port: int, directory: Path) -> Iterator[str]:
    """Scrape one port, and yield the server's address."""
    program = shutil.which("prometheus")
    if program is None:
        raise RuntimeError("prometheus is not on the PATH; CONTRIBUTING.md says how to get it")
    scrape = {"job_name": "job", "static_configs": [{"targets": [f"127.0.0.1:{target_port}"]}]}
    settings = {"global": {"scrape_interval": f"{SCRAPE_SECONDS}s"}, "scrape_configs": [scrape]}
    (directory / "prometheus.yml").write_text(json.dumps(settings))
    address = f"127.0.0.1:{free_port()}"
    command = Command([program, f"--web.listen-address={address}"], environment())
    process = spawn(command, directory / "prometheus.out", directory / "prometheus.err")
    try:
        yield address
    finally:
        kill(process)


def _named_nodes(address: str, query: str) -> set[str]:
    url = f"http://{address}/api/v1/query?{urlencode({'query': query})}"
    with suppress(OSError), urlopen(url) as response:  # Prometheus may still be starting
        return {series["metric"]["rank_node"] for series in json.load(response)["data"]["result"]}
    return set()


def _logs(directory: Path) -> str:
    return "".join(file.read_text() for file in sorted(directory.glob("*.log")))


def seconds_until_named(case: Case) -> float:
    """Return the time from the start of the training loop. Raises RuntimeError if the node is wrong."""
    port = free_port()
    variables = {"BACKUPSYNC_OBSERVE": "1", "BACKUPSYNC_METRICS_PORT": str(port)}
    _, query, _ = FAULTS[case.fault]
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    with _torchrun(case, variables) as (directory, _), _prometheus(port, directory) as address:
        while not (nodes := _named_nodes(address, query)) and time.monotonic() < deadline:
            time.sleep(0.5)
        if nodes != {f"node-{NODES - 1}"}:
            raise RuntimeError(f"Prometheus names {nodes} for {case}:\n{_logs(directory)}")
        return time.time() - (directory / STARTED_FILE).stat().st_mtime


def _digests(case: Case, variables: Mapping[str, str]) -> list[str]:
    """Return each node's digest of its weights. Raises RuntimeError unless the job did as it was told."""
    with _torchrun(case, variables) as (directory, processes):
        codes = [process.wait(_TIMEOUT_SECONDS) for process in processes]
        was_observed = f"backupsync: {case.steps} iterations" in _logs(directory)
        if any(codes) or was_observed != bool(variables):
            raise RuntimeError(_logs(directory))
        return [json.loads((directory / f"{node}.out").read_text())[1] for node in range(NODES)]


def measure(config: Config) -> list[Row]:
    """Time each fault under each kind, and compare the weights with those of plain torchrun."""
    found = []
    for kind in KINDS:
        for fault, (what, _, goal) in FAULTS.items():
            seconds = seconds_until_named(Case(kind, fault, ranks=NODES, steps=100_000))
            found.append(row(f"diagnosis: Prometheus names {what}, {kind}", [seconds], "", goal, "s"))
        case = Case(kind, ranks=NODES, steps=20, step_seconds=0)
        differs = _digests(case, {}) != _digests(case, {"BACKUPSYNC_OBSERVE": "1"})
        name = f"diagnosis: runs whose weights BACKUPSYNC_OBSERVE changes, of 1, {kind}"
        found.append(row(name, [int(differs)], "plain torchrun", "0", "runs"))
    write(config, "diagnosis-prometheus", found, {})
    return found
