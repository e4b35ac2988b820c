"""Frozen parameters that every process loads itself and that never reach the aggregator."""

import hashlib
from collections.abc import Mapping
from typing import Final

from torch import Tensor

from backupsync.errors import ProgramError
from backupsync_worker.tensors.tensor_memory import fingerprints
from backupsync_worker.tensors.write_detection import WriteDetector

_REMEDY: Final = (
    "with spec.training.frozenParameters = Local the job neither synchronizes nor saves it; leave the "
    "parameter unchanged, or set frozenParameters to Synchronized"
)


def digest_of(checksums: Mapping[str, int]) -> bytes:
    """Combine the checksums of the frozen parameters, by name, into one hash.

    Model files store that hash, so its formula must not change.
    """
    return hashlib.sha256(repr(sorted(checksums.items())).encode()).digest()


class LocalParameters:
    """Checks that the frozen parameters that each process loads itself stay frozen and unchanged.

    It keeps checksums of them, and no copies.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._tensors = dict(tensors)
        self._fingerprints = fingerprints(self._tensors)
        self._detector = WriteDetector(self._tensors)

    @property
    def digest(self) -> bytes:
        """A hash of the parameters' names and values, to compare between workers and with a checkpoint."""
        return digest_of(self._fingerprints)

    def check(self, *, thorough: bool) -> None:
        """Raise ProgramError if the program has unfrozen or written any of these frozen parameters.

        Unless `thorough`, only a sample of the values is compared.
        """
        for name, tensor in self._tensors.items():
            if tensor.requires_grad:
                raise ProgramError(f"parameter {name!r}: was unfrozen during training, but {_REMEDY}")
        suspects = list(self._tensors) if thorough else self._detector.written()
        if not suspects:
            return
        for name, fingerprint in fingerprints({name: self._tensors[name] for name in suspects}).items():
            if fingerprint != self._fingerprints[name]:
                raise ProgramError(f"parameter {name!r}: was modified by the program, but {_REMEDY}")
        self._detector.snapshot()
