"""Loads the job's starting weights into the user's model, with the model's own `load_state_dict`."""

import gc
import json
import textwrap
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn

from backupsync import reasons
from backupsync.checkpoints.state_dict_keys import COMPILED, KeyTranslator, with_tied
from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.reasons import Notice
from backupsync_worker.connection.join import FetchedWeights
from backupsync_worker.tensors.device import DTYPES
from backupsync_worker.tensors.local_parameters import have_digests
from backupsync_worker.tensors.model_layout import tensor_refs

_SHOWN_LINES = 4
_LINE_LENGTH = 400
_REMEDY: Final = "use weights of the same model, or load the matching tensors in the program"


def load_starting_weights(
    model: nn.Module, fetched: FetchedWeights, field: str, notice: Notice, *, may_lack_frozen: bool = False
) -> None:
    """Load the job's initial weights into `model`, and warn if the program has already copied the model.

    With `may_lack_frozen`, frozen parameters that the weights lack keep their values. Raises ProgramError if
    the weights do not fit, or were trained with other frozen parameters.
    """
    copies = _copies_of(model)
    header = fetched.header
    saved = {
        entry.name: _tensor(entry, data) for entry, data in zip(header.tensors, fetched.data, strict=True)
    }
    source = f"{field}: {header.source}"
    load_saved_weights(model, saved, header.metadata, source, may_lack_frozen=may_lack_frozen)
    if header.frozen_digests and not _has_same_base(model, saved, header.frozen_digests):
        raise ProgramError(
            f"{source} was trained with other frozen parameters than the program builds now, and with "
            "spec.training.frozenParameters = Local it does not hold them; load the base model of the "
            "earlier job in the same dtype, also if that job had it from its own starting weights; to change "
            f"the frozen parameters on purpose, remove {field} and load the trained tensors in the program"
        )
    if any(not torch.equal(own.cpu(), copy.cpu()) for own, copy in copies):
        notice(
            reasons.COPY_LACKS_STARTING_WEIGHTS,
            "the program copied the model before attach(), so the copy lacks the starting weights from "
            f"{field}",
            "if the copy needs them, create it after attach() in a script, or load the weights in the "
            "program",
        )


def _has_same_base(model: nn.Module, saved: Mapping[str, Tensor], digests: Mapping[str, str]) -> bool:
    """Whether the frozen parameters that `saved` leaves out, if it does, have its `digests` in `model`."""
    tensors = KeyTranslator(model.state_dict(keep_vars=True)).translate(saved)
    return have_digests({}, digests) or have_digests(_lacking_frozen(model, tensors), digests)


def _lacking_frozen(model: nn.Module, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    lacking = (p for p in tensor_refs(model) if p.role == "frozen" and tensors.keys().isdisjoint(p.names))
    return {place.names[0]: place.first.detach() for place in lacking}


def _copies_of(model: nn.Module) -> list[tuple[Tensor, Tensor]]:
    """Find copies of the model by its last weight matrix, and pair that with each equal parameter."""
    parameters = list(model.parameters())
    probe = next(filter(_is_random_matrix, reversed(parameters)), None)
    if probe is None:
        return []
    gc.collect()
    ids_in_model = set(map(id, parameters))
    copies: list[tuple[Tensor, Tensor]] = []
    for other in gc.get_objects():
        if type(other) is not nn.Parameter or id(other) in ids_in_model:
            continue
        alike = (other.shape, other.dtype, other.layout) == (probe.shape, probe.dtype, probe.layout)
        if alike and not other.is_meta and torch.equal(other.cpu(), probe.cpu()):
            copies.append((probe, other))
    return copies


def _is_random_matrix(weight: Tensor) -> bool:
    """Whether an equal tensor can be taken for a copy of `weight`."""
    if type(weight) is not nn.Parameter or weight.dim() <= 1 or weight.numel() <= 1:
        return False
    return weight.layout == torch.strided and weight.is_floating_point() and bool(weight.min() < weight.max())


def load_saved_weights(
    model: nn.Module,
    saved: Mapping[str, Tensor],
    module_versions: str | None,
    source: str,
    *,
    may_lack_frozen: bool,
) -> None:
    """Load `saved` into `model`, or raise a ProgramError that names the file `source`.

    `module_versions` is the `_metadata` of the saved `state_dict`, as JSON; None for a checkpoint. With
    `may_lack_frozen`, frozen parameters that the file lacks keep their values.
    """
    model_state = model.state_dict(keep_vars=True)
    translator = KeyTranslator(model_state)
    tensors = translator.translate(saved)
    if may_lack_frozen:
        tensors = {**tensors, **_lacking_frozen(model, tensors)}
    # A checkpoint holds the raw parameters, not the output of the model's `state_dict` hooks.
    if module_versions is None and _copy_by_name(model, tensors):
        return
    state: Any = OrderedDict(with_tied(tensors, _tied_keys(model_state)))
    if module_versions is None:
        state._metadata = getattr(model_state, "_metadata", None)
    else:
        by_module = json.loads(module_versions)
        state._metadata = {translator.module(path): metadata for path, metadata in by_module.items()}
    try:
        model.load_state_dict(state)
    except (MemoryError, torch.OutOfMemoryError):
        raise
    except Exception as error:  # the model's load hooks may raise anything
        if not _copy_by_name(model, tensors):
            raise ProgramError(f"{source} does not fit the model: {_reason(error)}; {_REMEDY}") from None


def warn_of_missing_weights(field: str, notice: Notice) -> None:
    """Warn that the model gets the job's starting weights only at the training loop's first step."""
    notice(
        reasons.STARTING_WEIGHTS_MISSING,
        f"attach() could not load the starting weights from {field}, because the aggregator has no copy of "
        "them; the model gets the job's weights in the first step of the loop",
        "no action is needed unless the script copies its model before the loop; in that case, load the "
        "weights in the script",
    )


def warn_of_compiled_keys(model: nn.Module, notice: Notice) -> None:
    """Warn if torch.compile has changed the `state_dict` keys, which the uncompiled model rejects."""
    key = next((key for key in model.state_dict(keep_vars=True) if COMPILED in key.split(".")), None)
    if key is not None:
        notice(
            reasons.COMPILED_KEYS,
            f"torch.compile has wrapped the model, so the model files have keys such as {key}",
            f"remove `{COMPILED}.` from the keys before you load them into an uncompiled model, or compile "
            "with model.compile(), which keeps the names",
        )


def _tensor(entry: TensorEntry, data: bytearray) -> Tensor:
    dtype = DTYPES[entry.dtype]
    return (torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype)).view(entry.shape)


def _tied_keys(state: Mapping[str, Any]) -> list[list[str]]:
    """Return each group of `state_dict` keys that share memory, in the order in which torch loads them."""
    groups: dict[object, list[str]] = {}
    for key, value in state.items():
        has_memory = isinstance(value, Tensor) and not nn.parameter.is_lazy(value) and not value.is_sparse
        address = value.data_ptr() if has_memory else 0
        identity = (address, value.shape, value.stride()) if address else id(value)
        groups.setdefault(identity, []).append(key)
    return [keys for keys in groups.values() if len(keys) > 1]


def _copy_by_name(model: nn.Module, tensors: Mapping[str, Tensor]) -> bool:
    """Copy if names and shapes match exactly, also into a model that rejects its own `state_dict`."""
    try:
        places = tensor_refs(model)
    except ProgramError:
        return False
    tensors = with_tied(tensors, (place.names for place in places))
    shapes = {name: place.first.shape for place in places for name in place.names}
    if shapes != {name: tensor.shape for name, tensor in tensors.items()}:
        return False
    with torch.no_grad():
        for place in places:
            place.first.copy_(tensors[place.names[0]])
    return True


def _reason(error: Exception) -> str:
    """Shorten an error from `load_state_dict`, which can list thousands of keys, to one line."""
    lines = [line for line in str(error).splitlines() if line.strip()] or [type(error).__name__]
    shown = " ".join(textwrap.shorten(line, _LINE_LENGTH) for line in lines[:_SHOWN_LINES]).rstrip(".")
    return shown + (f", and {len(lines) - _SHOWN_LINES} more" if len(lines) > _SHOWN_LINES else "")
