"""Frozen parameters that every process loads itself and that never reach the aggregator."""

import hashlib
from collections.abc import Mapping, Set
from typing import Final

from torch import Tensor, nn

from backupsync.checkpoints.state_dict_keys import KeyTranslator, unwrapped_key
from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import LOCAL_PARAMETER_SUMS, LOCAL_PARAMETERS, WeightsHeader
from backupsync_worker.tensors.model_layout import tensor_refs
from backupsync_worker.tensors.tensor_memory import fingerprints, ordered_digests
from backupsync_worker.tensors.write_detection import WriteDetector

_REMEDY: Final = (
    "with spec.training.frozenParameters = Local the job neither synchronizes nor saves it; leave the "
    "parameter unchanged, or set frozenParameters to Synchronized"
)


def local_parameter_names(model: nn.Module, random_paths: Set[str], weights: WeightsHeader) -> list[str]:
    """Return the frozen parameters that each process loads itself, with `frozenParameters: Local`.

    A job that has begun keeps its choice. A new one leaves out those at `random_paths` in the model, unless
    its starting `weights` have replaced them, and those that an earlier job had to save in these weights.
    Raises ProgramError for an unsupported model.
    """
    places = tensor_refs(model)
    frozen = [place for place in places if place.role == "frozen"]
    if weights.job_tensors is not None:
        synchronized = set(weights.job_tensors)
    else:
        translator = KeyTranslator(name for place in places for name in place.names)
        given = translator.translate({entry.name: entry for entry in weights.tensors}).keys()
        loaded = {place.names[0] for place in frozen if not given.isdisjoint(place.names)}
        synchronized = {place.names[0] for place in frozen if place.paths[0] in random_paths} - loaded
        if weights.frozen_digests:
            synchronized |= loaded
    return [place.names[0] for place in frozen if place.names[0] not in synchronized]


def have_digests(tensors: Mapping[str, Tensor], stored: Mapping[str, str]) -> bool:
    """Whether the frozen `tensors` have the hex digests that a file has `stored`, by their kind."""
    digests = _digests_of(tensors, ordered_digests(tensors))
    kinds = [LOCAL_PARAMETERS] if LOCAL_PARAMETERS in stored else stored  # sums also depend on wrappers
    return all(digests[kind].hex() == stored[kind] for kind in kinds)


def _digests_of(tensors: Mapping[str, Tensor], ordered: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return both kinds of digest. Model files and checkpoints store them, so they must not change."""
    checksums = {
        LOCAL_PARAMETERS: repr(
            sorted((unwrapped_key(name), digest.hex()) for name, digest in ordered.items())
        ),
        LOCAL_PARAMETER_SUMS: repr(sorted(fingerprints(tensors).items())),
    }
    return {kind: hashlib.sha256(text.encode()).digest() for kind, text in checksums.items()}


class LocalParameters:
    """Checks by checksums that the parameters that each process loads itself stay frozen and unchanged."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._tensors = dict(tensors)
        self._checksums = ordered_digests(self._tensors)
        self._detector = WriteDetector(self._tensors)

    def digests(self) -> dict[str, bytes]:
        """Return hashes of the names and values, by kind, to compare between workers and with checkpoints."""
        return _digests_of(self._tensors, self._checksums)

    def check(self, *, thorough: bool) -> None:
        """Raise ProgramError if one was unfrozen or written. Unless `thorough`, compare only a sample."""
        for name, tensor in self._tensors.items():
            if tensor.requires_grad:
                raise ProgramError(f"parameter {name!r}: was unfrozen during training, but {_REMEDY}")
        suspects = list(self._tensors) if thorough else self._detector.written()
        if not suspects:
            return
        for name, checksum in ordered_digests({name: self._tensors[name] for name in suspects}).items():
            if checksum != self._checksums[name]:
                raise ProgramError(f"parameter {name!r}: was modified by the program, but {_REMEDY}")
        self._detector.snapshot()
