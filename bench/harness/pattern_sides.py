"""The sides of `patterns`, `template` and `shortest`: runs them together, and reads what each has trained.

Pausing a job would distort the step times from which it decides, so each side has machines of its own.
"""

import json
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import yaml
from programs import pattern_script
from programs.pattern_script import BATCH, MIN_BATCH, START, Batch, Workload, log_file, read_batches

from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.spec import BackupSyncJob
from backupsync.spec.short_forms import auto_shard_count, with_shards
from backupsync.trace import Gradient, Iteration, Line, read_trace
from harness import network_namespaces as network
from harness.interleaving import Side, Start, endless
from harness.local_runs import BENCH
from harness.side_processes import Call

POLL_SECONDS: Final = 1.0
"""Reading the logs more often would take CPU time from the sides."""


class Variant(NamedTuple):
    """How a side runs the script."""

    ddp: bool
    """Whether it runs the DDP loop, and not that of a parameter server's worker."""
    aggregation: Mapping[str, Any] | None
    """Its fields of `spec.aggregation` besides N and b; None for plain DDP."""
    balances: str = ""
    """If it balances its batches, the side that does the same without that."""
    grouped: bool = False
    """Whether it groups the examples by length."""


BASELINE: Final = "plain DDP"
DDP_MODE: Final = "DDP mode"
BOTH: Final = "8 shards, both fields"
DDP_BALANCED: Final = "DDP mode, balanced"
BOTH_BALANCED: Final = f"{BOTH}, balanced"
BOTH_FIELDS: Final[dict[str, Any]] = {"adaptiveWait": True, "overlapForward": True}
SIDES: Final = {
    BASELINE: Variant(ddp=True, aggregation=None),
    DDP_MODE: Variant(ddp=True, aggregation={}),
    "8 shards": Variant(ddp=False, aggregation={"shards": 8}),
    BOTH: Variant(ddp=False, aggregation={"shards": 8} | BOTH_FIELDS),
    DDP_BALANCED: Variant(ddp=True, aggregation={}, balances=DDP_MODE),
    BOTH_BALANCED: Variant(ddp=False, aggregation={"shards": 8} | BOTH_FIELDS, balances=BOTH),
}
"""The sides of `patterns`. Each entry gets its own machines, rows and columns."""
TEMPLATE: Final = "the template"
TEMPLATE_FILE: Final = BENCH.parent / "client/backupsync_client/templates/program.yaml"
SHORTEST: Final = "the shortest manifest"


def template_job(file: Path, machines: int = 8) -> BackupSyncJob:
    """Return a template's job with one backup worker, and the defaults that it gets on a cluster."""
    return _cluster_job(yaml.safe_load(file.read_text(encoding="utf-8"))["spec"], machines)


def template_side(file: Path, machines: int = 8) -> Variant:
    """Return the side that has the `spec.aggregation` of `template_job`."""
    return _side_of(template_job(file, machines))


def shortest_side(machines: int = 8) -> Variant:
    """Return the side with the settings that a cluster gives a manifest without optional fields."""
    training = {"iterations": 1, "batchSize": BATCH, "optimizer": {"lr": 0.1}}
    spec = {"program": {"entrypoint": "train:Program"}, "training": training}
    return _side_of(_cluster_job(spec, machines))


def _cluster_job(spec: dict[str, Any], machines: int) -> BackupSyncJob:
    aggregation = spec.get("aggregation", {}) | {"workers": machines - 1, "backupWorkers": 1}
    document = {
        "apiVersion": "backupsync.dev/v1alpha1",
        "kind": "BackupSyncJob",
        "metadata": {"name": "side"},
        "spec": spec | {"aggregation": aggregation},
    }
    job = expected_job(BackupSyncJob.model_validate(document))
    return with_shards(job, auto_shard_count(job.spec)) if job.has_auto_shards else job


def _side_of(job: BackupSyncJob) -> Variant:
    fields = job.spec.aggregation.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    return Variant(ddp=False, aggregation=fields)


ALL_SIDES: Final = SIDES | {TEMPLATE: template_side(TEMPLATE_FILE), SHORTEST: shortest_side()}


class History(NamedTuple):
    """What one side has done."""

    ends: list[float]
    """The time at which each iteration ended."""
    batches: list[Batch]

    def seconds(self, span: range) -> float:
        """Return how long these iterations took."""
        return self.ends[span[-1]] - self.ends[span[0] - 1]

    def batches_in(self, span: range) -> list[Batch]:
        """Return the mini-batches of these iterations."""
        return [batch for batch in self.batches if batch.iteration in span]

    def trained(self, span: range) -> float:
        """Return the cost of the mini-batches that these iterations have trained."""
        return sum(batch.cost for batch in self.batches_in(span) if batch.trained)

    def since(self, first: int) -> "History":
        """Return the history from an iteration on, which gets the number 0."""
        later = [one._replace(iteration=one.iteration - first) for one in self.batches]
        return History(self.ends[first:], [one for one in later if one.iteration >= 0])


def workload(variant: Variant, work: Workload) -> Workload:
    """Return a side's own workload. One that balances stays longer in each pattern, but is also faster."""
    return work._replace(balanced=bool(variant.balances), grouped=variant.grouped)


def manifest(variant: Variant, work: Workload, directory: Path) -> dict[str, Any]:
    """Return the manifest of a side that is a job."""
    argv = ["ddp" if variant.ddp else "session", str(directory), json.dumps(workload(variant, work))]
    program = {"script": str(BENCH / "programs/pattern_script.py"), "argv": argv}
    backups = 0 if variant.ddp and variant.balances else 1  # balance() skips nothing
    sizes = {
        "mode": "BackupSync",
        "workers": work.schedule.setup.machines - backups,
        "backupWorkers": backups,
    }
    aggregation = {**sizes, **(variant.aggregation or {})}
    if variant.ddp:
        return endless(program | {"ddp": True}, aggregation)
    wire = {"transport": "Tcp", "chunkBytes": work.bucket_bytes, **aggregation.get("wire", {})}
    smallest = MIN_BATCH if variant.balances else None
    training: dict[str, Any] = {"batchSize": BATCH, "minBatchSize": smallest}
    if variant.grouped:
        training["loader"] = {"groupByLength": True}
    return endless(program, aggregation | {"wire": wire}, **training)


def ddp_calls(train: Callable[..., None], arguments: tuple[Any, ...], ranks: int, first: int) -> list[Call]:
    """Return the ranks of plain DDP, on the machines from `first` on."""
    shared = {
        "MASTER_ADDR": network.address(first),
        "MASTER_PORT": str(network.PORT),
        "WORLD_SIZE": str(ranks),
    }
    calls = (network.on_machine(first + rank, train, arguments) for rank in range(ranks))
    return [
        one._replace(variables={**one.variables, **shared, "RANK": str(rank)})
        for rank, one in enumerate(calls)
    ]


def job_calls(job: dict[str, Any], first: int) -> list[Call]:
    """Return a job's processes, on the machines from `first` on. The aggregator shares that machine."""
    placed = network.place_job(job, aggregator_machine=first, first_machine=first)
    return [network.on_machine(machine, network.run_launch, (launch,)) for machine, launch in placed]


def _start(variant: Variant, work: Workload, directory: Path, first: int) -> Start:
    if variant.aggregation is None:
        arguments = (directory, workload(variant, work))
        calls = ddp_calls(pattern_script.train_ddp, arguments, work.schedule.setup.machines, first)
    else:
        calls = job_calls(manifest(variant, work, directory), first)
    return network.machine_group(calls, lambda _: [])


def ddp_history(logs: Sequence[Sequence[Batch]]) -> History:
    """Combine the logs of DDP ranks. An iteration ends when the last rank has ended it."""
    ends = [{batch.iteration: batch.end for batch in log}.values() for log in logs]
    return History([max(each) for each in zip(*ends, strict=False)], [one for log in logs for one in log])


def server_history(logs: Sequence[Sequence[Batch]], trace: Sequence[Line]) -> History:
    """Combine the workers' logs with the trace, which says whose gradients were applied."""
    gradients = {(line.rank, line.iteration): line for line in trace if isinstance(line, Gradient)}
    # A worker may give up a mini-batch without loading it, which then counts as a typical one.
    batches = {key: Batch(line.iteration, line.share or 1.0) for key, line in gradients.items()}
    batches |= {(rank, batch.iteration): batch for rank, log in enumerate(logs) for batch in log}
    applied = {line.ticket for line in gradients.values() if line.outcome == "accepted"}
    for key, line in gradients.items():
        if line.outcome == "accepted":
            batches[key] = batches[key]._replace(trained=True)
        elif line.ticket in applied:  # it was requeued, and counts where it was trained
            del batches[key]
    return History([line.at for line in trace if isinstance(line, Iteration)], list(batches.values()))


def _history(variant: Variant, directory: Path, machines: int) -> History:
    file = directory / network.TRACE
    # The trace is read first, so that the logs have all of its mini-batches.
    trace = list(read_trace(file)) if not variant.ddp and file.exists() else []
    logs = [read_batches(directory, machine) for machine in range(machines)]
    return ddp_history(logs) if variant.ddp else server_history(logs, trace)


class Training(NamedTuple):
    """A side that is training."""

    side: Side
    history: Callable[[], History]
    """Reads what it has done so far."""
    trace: Path
    """Exists only if the side is a job."""

    def wait(self, iterations: int) -> None:
        """Wait until it has made so many iterations. Raises RuntimeError if it does not train."""
        self.side.wait(iterations, lambda: self.history().ends, POLL_SECONDS)


@contextmanager
def train_together(sides: Mapping[str, Variant], work: Workload) -> Iterator[dict[str, Training]]:
    """Start the sides on existing machines, and let them train once all are ready."""
    machines = work.schedule.setup.machines
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as parent, ExitStack() as stack:
        directories = {name: Path(parent, str(number)) for number, name in enumerate(sides)}
        running = dict[str, Training]()
        for number, (name, directory) in enumerate(directories.items()):
            directory.mkdir()
            start = _start(sides[name], work, directory, number * machines)
            side = stack.enter_context(start(directory))
            side.wait(machines, partial(_ready, directory, machines))
            history = partial(_history, sides[name], directory, machines)
            running[name] = Training(side, history, directory / network.TRACE)
        for directory in directories.values():
            (directory / START).touch()
        yield running


def run(sides: Mapping[str, Variant], work: Workload) -> tuple[dict[str, History], list[float]]:
    """Run the schedule on existing machines. Raises RuntimeError if a side does not train.

    Returns each side's history, and the load of the host's CPUs in percent during each iteration.
    """
    with train_together(sides, work) as running:
        psutil.cpu_percent()
        load = []
        for count in range(1, work.schedule.iterations + 1):
            for name, training in running.items():
                own = workload(sides[name], work).schedule.iterations
                training.wait(count * own // work.schedule.iterations)
            load.append(psutil.cpu_percent())
        return {name: training.history() for name, training in running.items()}, load


def _ready(directory: Path, machines: int) -> list[int]:
    return [machine for machine in range(machines) if log_file(directory, machine).exists()]
