"""The library versions that a bit-exact replay depends on."""

import platform

import numpy as np
import torch

import backupsync


def versions() -> dict[str, str]:
    """Return the versions of BackupSync, Python, torch and NumPy, and torch's CPU capability."""
    return {
        "backupsync": backupsync.__version__,
        "python": platform.python_version(),
        "torch": str(torch.__version__),
        "numpy": np.__version__,
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
    }
