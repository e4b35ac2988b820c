"""Selects the device that this process trains on, and puts the model there."""

import os
from typing import Final

import torch
from torch import nn

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.protocol.launch_config import WORKER_VARIABLE, WorkerLaunch, from_environment
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import UNUSABLE_GPU
from backupsync.spec import JobSpec
from backupsync.spec.pods import gpus_in
from backupsync_worker.runtime.device_access import DeviceProblem
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS, LocalRank
from backupsync_worker.tensors.gpu_check import find_gpu_problem, machine_has_gpu

CPU: Final = torch.device("cpu")
_MAX_DESCRIPTION: Final = 128

_selected: list[str] = []
"""Holds the name of this process's device as its only item; empty until `select_device` is called."""


class GpuUnusableError(BackupSyncError):
    """The pod was given a GPU that torch cannot use."""


def device() -> torch.device:
    """Return the device that this process trains on, for the tensors that your code creates or loads itself.

    It works anywhere in a program or script: before and after `join()`, in DDP mode, and without BackupSync.

    Returns:
        `cpu` or a GPU with its index, such as `cuda:0`. In a job it follows `spec.training.device`, and each
        process of a worker has its own GPU. Outside a job it is the current GPU if there is one.

    Raises:
        BackupSyncError: `spec.training.device` names a GPU that does not exist.
    """
    if _selected:
        return resolve_device(_selected[0])
    if WORKER_VARIABLE not in os.environ:
        return resolve_device("auto")
    return resolve_device(from_environment(WorkerLaunch).parsed_job.spec.training.device)


def set_up_device(launch: WorkerLaunch, spec: JobSpec, local_rank: LocalRank) -> Remark | None:
    """Check the GPU, select the device, and apply `training.deterministic`, in each process of a worker.

    If the GPU is unusable, this raises GpuUnusableError in a pod that was given one. Any other process falls
    back to the CPU with `device: auto`, and raises BackupSyncError if it asked for a GPU. Returns a warning
    if it falls back although a GPU was expected, and otherwise None.
    """
    if spec.training.deterministic:
        _use_deterministic_algorithms()
    name = spec.training.device
    problem = None if name == "cpu" else _gpu_problem(name, launch, spec, local_rank)
    if problem is None:
        select_device(name, local_rank)
        return None
    if launch.gpus:
        raise GpuUnusableError(f"{UNUSABLE_GPU}: {problem.cause}; {problem.remedy}")
    if name != "auto":
        raise BackupSyncError(
            f"spec.training.device = {name!r}: {problem.cause}; {problem.remedy}, or set device to auto"
        )
    select_device("cpu")
    return Remark(
        reasons.TRAINS_ON_CPU, f"the job trains on the CPU, because {problem.cause}", problem.remedy
    )


def _gpu_problem(
    name: str, launch: WorkerLaunch, spec: JobSpec, local_rank: LocalRank
) -> DeviceProblem | None:
    if not (launch.gpus or gpus_in(spec.worker.template) or machine_has_gpu()):
        return None
    first = int(name.partition(":")[2] or 0)
    # The GPUs of all processes are checked, so that they all choose the same kind of device.
    needed = range(first, first + local_rank.processes)
    return find_gpu_problem(needed, given=launch.gpus or 0)


def _use_deterministic_algorithms() -> None:
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # read when cuBLAS is first used
    if not torch.are_deterministic_algorithms_enabled():  # a script may have added `warn_only` since
        torch.use_deterministic_algorithms(True)
    torch.backends.cudnn.benchmark = False  # it could choose another algorithm in each process


def select_device(name: str, local_rank: LocalRank = SINGLE_PROCESS) -> None:
    """Select this process's device for `name`, a value of `spec.training.device`.

    If a worker has several processes, each takes the GPU at its `local_rank`. That GPU, or else one whose
    index is in `name`, becomes torch's current device. Otherwise CUDA stays uninitialized, so that a script
    can still configure it. Raises BackupSyncError if the GPU does not exist.
    """
    if resolve_device(name).type == "cuda" and local_rank.processes > 1:
        gpu_count = torch.cuda.device_count()
        if gpu_count < local_rank.processes:
            raise BackupSyncError(
                f"spec.worker.processes = {local_rank.processes}: each process needs its own GPU, but "
                f"torch finds {gpu_count}; lower processes, give the worker more GPUs, or train on the CPU"
            )
        name = f"cuda:{local_rank.process}"
    if ":" in name:
        torch.cuda.set_device(name)
    _selected[:] = [name]


def resolve_device(name: str) -> torch.device:
    """Resolve auto, cpu, cuda (the current GPU) or cuda:INDEX. A missing GPU raises BackupSyncError."""
    if name == "cpu":
        return CPU
    available = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if not available:
        if name == "auto":
            return CPU
        raise BackupSyncError(
            f"spec.training.device = {name!r}: torch {torch.__version__} finds no CUDA device here; "
            "set device to auto or cpu, or give the worker a GPU"
        )
    if ":" not in name:
        initialized = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        return torch.device("cuda", torch.cuda.current_device() if initialized else 0)
    named = torch.device(name)
    if named.index >= available:
        raise BackupSyncError(
            f"spec.training.device = {name!r}: this machine has {available} CUDA device(s), "
            f"numbered from 0 to {available - 1}"
        )
    return named


def move_model(model: nn.Module, target: torch.device, processes: int) -> nn.Module:
    """Move the model to `target`, and return it.

    If `target` is a GPU and the program has spread the model over several, move only what is on the CPU. If
    the worker's number of `processes` is 1, a model that is partly on the CPU and partly on another GPU
    counts as spread too.
    """
    devices = {tensor.device for tensor in (*model.parameters(), *model.buffers()) if tensor.is_cuda}
    if processes == 1 and any(parameter.is_cpu for parameter in model.parameters()):
        devices.add(target)  # the program may have placed only the layers that belong on another GPU
    if target.type != "cuda" or len(devices) < 2:
        return model.to(target)
    model._apply(lambda tensor: tensor.to(target) if tensor.is_cpu else tensor)  # type: ignore[no-untyped-call]
    return model


def describe_devices(model: nn.Module, processes: int) -> str:
    """Name a worker's devices for its status: `cpu`, `cuda:0 (NVIDIA L4)` or `cuda:0-7 (NVIDIA L4)`."""
    indexes = sorted({parameter.device.index for parameter in model.parameters() if parameter.is_cuda})
    if not indexes:
        return "cpu"
    listed = ",".join(map(str, indexes))
    if processes > 1:
        indexes = list(range(processes))
        listed = f"0-{processes - 1}"
    names = dict.fromkeys(map(torch.cuda.get_device_name, indexes))
    return f"cuda:{listed} ({', '.join(names)})"[:_MAX_DESCRIPTION]
