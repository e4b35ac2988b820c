"""Measures the peak memory of a real job's aggregator and shards, through checkpoints and a replacement."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from backupsync.spec import OptimizerSpec
from backupsync_operator.render.containers import shard_threads
from real_jobs.local_job import LocalJob

PROGRAM = """
import torch
import backupsync

class Large(backupsync.Program):
    '''Like a language model, it has half of its parameters in one tensor. It computes almost nothing.'''

    def __init__(self, million, dtype="float32", frozen=False):
        self.million, self.dtype, self.frozen = million, getattr(torch, dtype), frozen

    def model(self):
        rows = [500 * self.million] + [2000] * (self.million // 4)
        model = torch.nn.ParameterList(torch.ones(count, 1000, dtype=self.dtype) for count in rows)
        model[0].requires_grad_(not self.frozen)
        return model

    def dataset(self):
        return list(torch.ones(4096, 1))

    def loss(self, model, batch):
        return sum(weight.mean() for weight in model)

    def evaluate(self, model):
        return {"loss": self.loss(model, None).item()}
"""
AS_IN_PODS = """
import runpy
from backupsync_client.local import launch_config

launch_config.aggregator_threads = lambda: {threads}
shard_launch = launch_config.ShardLaunch
launch_config.ShardLaunch = lambda **fields: shard_launch(**fields | dict(checkpoint_directory=None))
runpy.run_module("backupsync_client.cli", run_name="__main__")
"""
CHECKPOINT_ITERATIONS = 4


def run_shards_as_in_pods(job: LocalJob, shards: int, training) -> None:
    """Give each shard the threads of its pod, and send checkpoints through the aggregator.

    Local shards would divide the aggregator's threads, and write their own files.
    """
    command = job.command
    optimizer = OptimizerSpec(**training.get("optimizer", {"lr": 0.1}))
    code = AS_IN_PODS.format(threads=shards * shard_threads(optimizer, {}))
    replacements = {"-m": "-c", "backupsync_client.cli": code}
    job.command = lambda *arguments: [replacements.get(word, word) for word in command(*arguments)]


def write_large_job(job: LocalJob, model, aggregation, training=None, checkpoint=None) -> None:
    """Write a job that sends its tensors over TCP, as on a cluster."""
    (job.directory / "large.py").write_text(PROGRAM)
    wire = {"transport": "Tcp", "timeoutSeconds": 120, **aggregation.get("wire", {})}
    aggregation = {"workers": 2, "backupWorkers": 1, **aggregation, "wire": wire}
    if shards := aggregation.get("shards"):
        run_shards_as_in_pods(job, shards, training or {})
    else:
        aggregation["shards"] = 1  # or the estimate would be for the shards that a cluster gives it
    job.write(
        program={"entrypoint": "large:Large", "args": model},
        aggregation=aggregation,
        training={"iterations": 10_000, "optimizer": {"name": "AdamW", "lr": 0.01}, **(training or {})},
        checkpoint={"everyIterations": CHECKPOINT_ITERATIONS, "keep": 1, **(checkpoint or {})},
    )


def train_through_a_replacement(job: LocalJob) -> None:
    """Train past a checkpoint, kill a shard or else the aggregator, and train past another checkpoint."""
    job.wait_for_iteration(CHECKPOINT_ITERATIONS + 1)
    if job.shard_pid(0) is None:
        job.kill(job.aggregator_pid())
        job.wait(lambda: job.status.progress.epoch == 2)
    else:
        job.kill(job.shard_pid(0))
        job.wait(
            lambda: (0, 2, "Live") in [(s.index, s.attempt, s.state) for s in job.status.progress.shards]
        )
        job.wait(lambda: all(part.primary == part.index for part in job.status.progress.parts))
    job.wait_for_iteration(job.traced_iterations() + CHECKPOINT_ITERATIONS + 1)


@contextmanager
def peak_mebibytes(job: LocalJob) -> Iterator[dict[str, float]]:
    """Yield the highest memory of each role so far."""
    peaks: dict[str, float] = {}
    done = threading.Event()

    def watch() -> None:
        while not done.is_set():
            servers = _servers(job)
            for _ in range(20):
                done.wait(0.01)
                for pid, role in servers.items():
                    with suppress(OSError, KeyError):  # it has exited
                        peaks[role] = max(peaks.get(role, 0), _mebibytes(pid, role))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield peaks
    finally:
        done.set()
        watcher.join()


def _servers(job: LocalJob) -> dict[int, str]:
    roles = {}
    for pid, process in job.processes().items():
        with suppress(psutil.NoSuchProcess):
            title = " ".join(process.cmdline())
            for role in ("aggregator", "shard"):
                if title.startswith(f"backupsync {role}"):
                    roles[pid] = role
    return roles


def _mebibytes(pid: int, role: str) -> float:
    """The kernel's own peak is exact, but includes the files that the aggregator maps."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields["VmHWM" if role == "shard" else "RssAnon"].split()[0]) / 1024
