"""Which GPU each worker of this machine finds first.

torch takes the first GPU it finds, in every process: all workers of a job would share that one. So each is
started with the same GPUs in another order. None is taken away: a program that names a second one still has
it.
"""

import multiprocessing
import os
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

from backupsync_client.local.forking import start_process

_DRIVERS: Final = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""There is no GPU that torch could use without one of them: NVIDIA's, AMD's, that of Windows' subsystem."""
_ALIKE: Final = 0.75
"""Least share of the first GPU's memory and processors that another must have: torch's own measure of
balance."""
_PATIENCE_SECONDS: Final = 60.0


class Gpus(NamedTuple):
    """The GPUs of this machine, as the variable that orders them names them."""

    variable: str = ""
    shared: tuple[str, ...] = ()
    """Those that workers share, being as good as the first."""
    others: tuple[str, ...] = ()

    def for_worker(self, rank: int, processes: int = 1) -> dict[str, str]:
        """Return the variable of a rank's processes, by which each finds its own GPUs first."""
        if len(self.shared) < 2:
            return {}
        own = [self.shared[(rank * processes + n) % len(self.shared)] for n in range(processes)]
        return {self.variable: ",".join(dict.fromkeys([*own, *self.shared, *self.others]))}


def gpus_for(device: str) -> Gpus:
    """Return what workers share for `spec.training.device`: nothing where it names the CPU or one GPU."""
    if device not in ("auto", "cuda") or not any(map(os.path.exists, _DRIVERS)):
        return Gpus()
    return _asked_in_fork()


def found() -> Gpus:
    """Look for GPUs, which starts CUDA in this process."""
    torch = import_module("torch")
    variable = "HIP_VISIBLE_DEVICES" if torch.version.hip else "CUDA_VISIBLE_DEVICES"
    chosen = os.environ.get(variable, os.environ.get("CUDA_VISIBLE_DEVICES", ""))
    names = [name.strip() for name in chosen.split(",") if name.strip()]
    if any(name.startswith("MIG-") for name in names):
        return Gpus(variable, tuple(names))  # of these a process finds the first alone
    count = torch.cuda.device_count()
    if names or count < 2:
        return Gpus(variable, tuple(names[:count]))
    names = [str(index) for index in range(count)]
    made = [torch.cuda.get_device_properties(index) for index in range(count)]
    alike = [
        gpu.total_memory >= _ALIKE * made[0].total_memory
        and gpu.multi_processor_count >= _ALIKE * made[0].multi_processor_count
        for gpu in made
    ]
    pairs = list(zip(names, alike, strict=True))
    return Gpus(variable, tuple(n for n, good in pairs if good), tuple(n for n, good in pairs if not good))


def _asked_in_fork() -> Gpus:
    """Ask a process that then ends: CUDA must start neither here nor in what workers are forked from."""
    receiver, sender = multiprocessing.get_context("forkserver").Pipe(duplex=False)
    process = start_process(_answer, (sender,), "gpus")
    sender.close()
    try:
        return Gpus(*receiver.recv()) if receiver.poll(_PATIENCE_SECONDS) else Gpus()
    except EOFError:
        return Gpus()
    finally:
        process.kill()
        process.join()
        process.close()
        receiver.close()


def _answer(sender: Connection) -> None:
    with sender, suppress(Exception):  # whatever is wrong with them, the workers will say
        sender.send(tuple(found()))
