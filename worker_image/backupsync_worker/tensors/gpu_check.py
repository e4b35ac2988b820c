"""Finds out why torch cannot use a GPU.

It creates no CUDA context and does not initialize torch's allocator, which a script may still configure.
"""

import ctypes
import os
import re
import warnings
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import torch

from backupsync.runtime.exit_codes import GPU_ACCESS_DENIED
from backupsync.runtime.file_status import exists
from backupsync_worker.runtime.device_access import DeviceProblem, find_access_problem

_DRIVER_FILE: Final = Path("/dev/nvidiactl")
_AMD_DRIVER_FILE: Final = Path("/dev/kfd")
_AMD_GPU_DIRECTORY: Final = Path("/dev/dri")
_NO_DEVICES: Final = ("", "-1")
_CAPABILITY_ATTRIBUTES: Final = (75, 76)
"""The CUDA driver's codes for CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR and _MINOR."""
_ARCHITECTURE: Final = re.compile(r"(sm|compute)_(\d+)(\d)[a-z]?")

Version = tuple[int, int]


def machine_has_gpu() -> bool:
    """Whether an NVIDIA driver is loaded, or AMD's for a ROCm build, and the user has not hidden its GPUs."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in _NO_DEVICES:
        return False
    if torch.version.hip is not None:
        return exists(_AMD_DRIVER_FILE) and os.environ.get("HIP_VISIBLE_DEVICES") not in _NO_DEVICES
    return exists(_DRIVER_FILE)


def find_amd_access_problem() -> DeviceProblem | None:
    """Return why a ROCm build may not open the GPUs, whose files usually belong to the group `render`."""
    if torch.version.hip is None:
        return None
    problem = find_access_problem([_AMD_DRIVER_FILE, *sorted(_AMD_GPU_DIRECTORY.glob("renderD*"))])
    return DeviceProblem(f"{GPU_ACCESS_DENIED}: {problem.cause}", problem.remedy) if problem else None


def find_gpu_problem(indexes: range, given: int) -> DeviceProblem | None:
    """Return what keeps torch from using these GPUs. An index beyond `given` is the manifest's error."""
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        gpu_count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if not gpu_count:
        messages = [str(warning.message).partition(" (Triggered internally")[0] for warning in warned]
        return find_amd_access_problem() or _explain_no_gpu(messages)
    if gpu_count < indexes.stop <= given:
        cause = f"torch finds only {gpu_count} of {given} GPUs ({_versions()})"
        return DeviceProblem(cause, "check the GPUs with nvidia-smi, and CUDA_VISIBLE_DEVICES")
    architectures = torch.cuda.get_arch_list()
    for index in range(indexes.start, min(indexes.stop, gpu_count)):
        capability = _compute_capability(index)
        if capability is not None and not has_kernels_for(capability, architectures):
            return DeviceProblem(
                f"GPU {index} has compute capability {_dotted(capability)}, but torch has kernels only for "
                f"{', '.join(architectures)} ({_versions()})",
                "install a build of torch that supports this GPU, or use another kind of GPU",
            )
    return None


def has_kernels_for(capability: Version, architectures: Iterable[str]) -> bool:
    """Whether a GPU can run the kernels that `torch.cuda.get_arch_list()` lists; True if none are known.

    Machine code (sm) runs on later GPUs of the same major version, and PTX (compute) on all later GPUs.
    """
    built = []
    for architecture in architectures:
        if match := _ARCHITECTURE.fullmatch(architecture):
            kind, major, minor = match.groups()
            built.append((kind, (int(major), int(minor))))
    return not built or any(
        version <= capability and (kind == "compute" or version[0] == capability[0])
        for kind, version in built
    )


def _explain_no_gpu(torch_warnings: list[str]) -> DeviceProblem:
    cuda = torch.version.cuda
    driver = _driver_version()
    if cuda is None and torch.version.hip is None:
        return DeviceProblem(
            f"this build of torch has no GPU support ({_versions()})", "install one that has"
        )
    if cuda is not None and driver is None:
        return DeviceProblem(
            f"the NVIDIA driver's library libcuda.so.1 cannot be loaded ({_versions()})",
            "install the driver; in a pod, check runtimeClassName, and that LD_LIBRARY_PATH includes the "
            "driver's libraries",
        )
    if cuda is not None and driver is not None and driver[0] < int(cuda.partition(".")[0]):
        return DeviceProblem(
            f"the NVIDIA driver is too old for this build of torch ({_versions()})",
            f"update the driver, or install a build of torch for CUDA {driver[0]}",
        )
    cause = "; ".join([f"torch finds no GPU ({_versions()})", *torch_warnings])
    return DeviceProblem(cause, "check the GPUs with nvidia-smi or rocm-smi, and CUDA_VISIBLE_DEVICES")


def _versions() -> str:
    """Describe, for an error message, torch's build and the CUDA version that the NVIDIA driver supports."""
    if torch.version.hip is not None:
        return f"torch {torch.__version__} is built for ROCm {torch.version.hip}"
    build = "the CPU" if torch.version.cuda is None else f"CUDA {torch.version.cuda}"
    driver = _driver_version()
    supports = "no driver was found" if driver is None else f"the driver supports CUDA {_dotted(driver)}"
    return f"torch {torch.__version__} is built for {build}, and {supports}"


def _driver_version() -> Version | None:
    """Return the newest CUDA version that the driver supports, as (major, minor); None without a driver."""
    version = _ask_driver("cuDriverGetVersion")
    return (version // 1000, version % 1000 // 10) if version else None


def _compute_capability(index: int) -> Version | None:
    if torch.version.cuda is None:
        return None
    device = _ask_driver("cuDeviceGet", index)
    if device is None:
        return None
    major, minor = (_ask_driver("cuDeviceGetAttribute", name, device) for name in _CAPABILITY_ATTRIBUTES)
    return None if major is None or minor is None else (major, minor)


def _ask_driver(function: str, *arguments: int) -> int | None:
    """Call a function of CUDA's driver API, and return the int that it outputs; None if it fails."""
    answer = ctypes.c_int()
    try:
        error = getattr(ctypes.CDLL("libcuda.so.1"), function)(ctypes.byref(answer), *arguments)
    except (OSError, AttributeError):
        return None
    return None if error else answer.value


def _dotted(version: Version) -> str:
    return f"{version[0]}.{version[1]}"
