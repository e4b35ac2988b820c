"""The baselines for lost machines: DDP under an elastic `torchrun` with checkpoints, and torchft.

Both continue on the machines that are left, with timeouts far below their defaults. Like BackupSync's, their
processes are forked with torch loaded. They print each completed iteration in the format of a trace.
"""

import ctypes
import itertools
import json
import os
import signal
import socket
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from harness.local_runs import LEARNING_RATE, MOMENTUM
from programs.paced_model import Paced
from torch.distributed import run
from torch.nn.parallel import DistributedDataParallel

TIMEOUT: Final = timedelta(seconds=3)
"""For a collective operation, and for torchft's heartbeats."""
RENDEZVOUS: Final = "last_call_timeout=3,keep_alive_interval=2,keep_alive_max_attempt=3"
"""With one second for both times, torchrun's agents keep excluding each other on a busy host."""
CHECKPOINT_EVERY: Final = 10
CHECKPOINT: Final = Path("checkpoint.pt")
PORT: Final = 29400
_CLONE_NEWUTS: Final = 0x04000000


class Training:
    """The model and the optimizer of one process."""

    def __init__(self, parameters: int, seconds: float, buckets: int) -> None:
        torch.set_num_threads(1)
        self.model = Paced(parameters, seconds).model()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM)
        self.buckets, self.bucket_megabytes = buckets, 4 * parameters / buckets / 2**20

    def state_dict(self) -> dict[str, Any]:
        """Return what a new process needs to continue."""
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a `state_dict`."""
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])


def _report(iteration: int, live: int) -> None:
    line = {"kind": "iteration", "iteration": iteration, "at": time.time(), "live": live}
    print(json.dumps(line), flush=True)


def _set_hostname(address: str) -> None:
    """Name this process's machine by its address, because both baselines tell their peers the host name."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWUTS):
        raise OSError(ctypes.get_errno(), "cannot create a UTS namespace")
    socket.sethostname(address)


def torchrun(address: str, leader: str, machines: range, work: tuple[int, float, int]) -> None:
    """Run one machine's agent. It trains on any number of `machines`; `work` has `Training`'s arguments."""
    _set_hostname(address)
    # In a shared store, restarted ranks would find the addresses of their predecessors.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    options = [f"--nnodes={machines[0]}:{machines[-1]}", "--max-restarts=100", f"--local-addr={address}"]
    options += ["--rdzv-backend=c10d", f"--rdzv-endpoint={leader}:{PORT}", "--rdzv-id=bench"]
    options += [f"--rdzv-conf=is_host={address == leader},{RENDEZVOUS}"]
    run.main([*options, "--start-method=fork", "--run-path", __file__, json.dumps(work)])


def train_with_checkpoints(training: Training) -> None:
    """Run one rank under torchrun, from the checkpoint in the shared directory."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork inherits the agent's handler
    dist.init_process_group("gloo")
    group, start = dist.new_group(timeout=TIMEOUT), 0
    if CHECKPOINT.exists():
        state = torch.load(CHECKPOINT, weights_only=True)
        training.load_state_dict(state)
        start = state["completed"]
    model = DistributedDataParallel(
        training.model, process_group=group, bucket_cap_mb=training.bucket_megabytes, init_sync=False
    )
    for iteration in itertools.count(start):
        training.optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        training.optimizer.step()
        if dist.get_rank() == 0 and (iteration + 1) % CHECKPOINT_EVERY == 0:
            partial = CHECKPOINT.with_suffix(".partial")
            torch.save(training.state_dict() | {"completed": iteration + 1}, partial)
            partial.replace(CHECKPOINT)
        _report(iteration, dist.get_world_size())


def _reduce_during_backward(manager: Any, training: Training) -> list[dist.Work]:
    """Start each bucket's all-reduce once it is complete, and add it to the returned list.

    The DDP wrapper of torchft 0.2.0 waits for each bucket with gloo, and raises after one has failed.
    """
    pending, weights = list[dist.Work](), list(training.model.parameters())
    gradients, size = torch.zeros(len(weights), weights[0].numel()), len(weights) // training.buckets
    for weight, gradient in zip(weights, gradients, strict=True):
        weight.grad = gradient
    for last_in_backward, bucket in zip(weights[::size], gradients.split(size), strict=True):
        last_in_backward.register_post_accumulate_grad_hook(
            lambda _, bucket=bucket: pending.append(manager.allreduce(bucket))
        )
    return pending


def torchft_replica(address: str, leader: str, machines: range, work: tuple[int, float, int]) -> None:
    """Run one machine as a torchft replica group. The leader also runs the lighthouse."""
    import torchft.coordination  # noqa: PLC0415 - optional

    _set_hostname(address)
    if address == leader:
        _lighthouse = torchft.coordination.LighthouseServer(
            f"{leader}:{PORT}",
            machines[0],
            join_timeout_ms=60_000,  # as in its command; it waits only for machines that send heartbeats
            heartbeat_timeout_ms=1000 * TIMEOUT.seconds,
        )
    training, store = Training(*work), dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(TIMEOUT),
        training.load_state_dict,
        training.state_dict,
        min_replica_size=machines[0],
        timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{leader}:{PORT}",
        replica_id=address,
        hostname=address,
        init_sync=False,
    )
    pending = _reduce_during_backward(manager, training)
    optimizer = torchft.Optimizer(manager, training.optimizer)
    while True:
        before = manager.current_step()
        optimizer.zero_grad(set_to_none=False)
        training.model(torch.ones(1)).sum().backward()
        while pending:
            pending.pop().wait()
        optimizer.step()
        if manager.current_step() > before:
            _report(manager.current_step() - 1, manager.num_participants())


if __name__ == "__main__":
    train_with_checkpoints(Training(*json.loads(sys.argv[1])))
