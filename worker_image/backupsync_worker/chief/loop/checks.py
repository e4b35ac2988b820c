"""Checks on a worker for the mistakes with which a converted loop would run, but train something else."""

import hashlib
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.checks.dataloader_seeding_and_checks import sample_fields
from backupsync_worker.checks.ignored_training_code import divisor_of
from backupsync_worker.chief.process import notice
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.chief.training import Loss, Training
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.tensors.model_checks import graph_leaves
from backupsync_worker.tensors.tensor_memory import fingerprint
from backupsync_worker.training.loss_weights import loss_and_weight

_COMPARED_INPUTS: Final = 5
"""In how many steps a worker samples its model's inputs, if the script has passed no loader to
`backupsync.prepare()`. The aggregator compares their digests, to warn if different workers train on the same
batches."""
_GAPS_KEPT: Final = 4
"""For how many of the latest intervals between forward passes a worker remembers the autograd nodes that the
script created. They reveal a loss that depends on a call of the model outside the function passed to
`backupsync.backward()`."""
_SAME_INPUTS: Final = (
    reasons.SAME_MINI_BATCHES,
    "the script gives its model the same inputs on different workers",
    "pass the DataLoader, or a list of the batches or their offsets, to backupsync.prepare(), or draw the "
    "batches with torch's global random generator, and seed it only before prepare()",
)


class WorkerChecks:
    """Runs a script's forward passes on a worker, and checks for mistakes that would train wrongly.

    An example is a call of the model outside the function that is passed to `backupsync.backward()`. It
    watches the script from `backupsync.prepare()` on.
    """

    def __init__(self, model: nn.Module, has_loader: Callable[[], bool]) -> None:
        self._model = model
        self._has_loader = has_loader
        self._passes = 0
        self._evaluated = False
        self._gaps: deque[range] = deque(maxlen=_GAPS_KEPT)
        """For the latest intervals between forward passes, the sequence numbers of the autograd nodes that
        the script created in them. They reveal a loss that depends on a model call outside the function
        passed to `backupsync.backward()`."""
        self._gap_start = _next_node_number()
        self._inputs: list[bytes] = []
        self._outside_checksums: WeakKeyDictionary[nn.Module, list[int]] = WeakKeyDictionary()
        """The parameters' checksums of each module that the forward pass calls, but that is not part of the
        model, such as a teacher. A change is an error, because such a module is not synchronized."""
        Patch.LOOP_CHECKS.wrap(nn.Module, "train", around(self._train))
        Patch.LOOP_CHECKS.wrap(torch.autograd, "backward", around(self._backward))

    def run(self, forward: Callable[[], Any], training: Training) -> Loss:
        """Call the script's `forward` function on a worker, check it for mistakes, and return its loss.

        Raises ProgramError if the loss depends on an earlier call of the model, or on a changing module
        outside the model, since their parameters are out of date.
        """
        self._gaps.append(range(self._gap_start, _next_node_number()))
        calls: list[tuple[nn.Module, tuple[Any, ...]]] = []
        observing: AbstractContextManager[Any] = nullcontext()
        if self._observes(training):
            observing = Patch.LOOP_CHECKS.add_hook(
                register_module_forward_pre_hook, lambda *call: calls.append(call)
            )
        with observing:
            loss, weight = loss_and_weight(forward())
        self._gap_start = _next_node_number()
        self._passes += 1
        if calls:
            self._check_outside_modules({module for module, _ in calls})
            self._compare_inputs(training.steps_done, (arguments for _, arguments in calls))
        if any(self._gaps) and isinstance(loss, Tensor):
            self._check_graph(loss)
        self._check_mode()
        _check_division(loss, training.accumulate)
        return Loss(loss, weight)

    def _observes(self, training: Training) -> bool:
        """Return whether to record the module calls of this forward pass with a hook, in order to check them.

        That is done in steps 1, 2, 4, 8 and so on, but not with torch.compile, which the hook would make
        recompile.
        """
        compiled_frames = getattr(sys.modules.get("torch._dynamo.convert_frame"), "FRAME_COUNTER", 0)
        is_due = training.steps_done.bit_count() == 1 and not training.micro_batch
        return is_due and self._passes > 0 and not compiled_frames

    def _check_outside_modules(self, called: set[nn.Module]) -> None:
        model_parameters = set(map(id, self._model.parameters()))
        for module in called:
            outside = (
                parameter
                for parameter in module.parameters(recurse=False)
                if id(parameter) not in model_parameters
            )
            checksums = [int(fingerprint(parameter)) for parameter in outside]
            if checksums and self._outside_checksums.setdefault(module, checksums) != checksums:
                raise ProgramError(
                    f"the forward pass calls a {type(module).__name__} that changes during training but is "
                    "not part of the model, such as a teacher or a target network, so each worker would have "
                    "its own; pass both to prepare() in one torch.nn.ModuleList"
                )

    def _compare_inputs(self, step: int, arguments: Iterator[tuple[Any, ...]]) -> None:
        """Send the aggregator a digest of the model's inputs, so it can warn if workers get the same batches.

        This applies only to a script that passed no loader to `backupsync.prepare()`, and only to the first
        `_COMPARED_INPUTS` calls. `arguments` has those of each module call in `step`. The digest covers the
        inputs of this call and the previous one, and is not sent if they are equal, since they may be
        constants.
        """
        if self._has_loader() or len(self._inputs) == _COMPARED_INPUTS:
            return
        samples = (b"".join(sample_fields(call)) for call in arguments)
        self._inputs.append(next(filter(None, samples), b""))
        last_two = self._inputs[-2:]
        if len(set(last_two)) > 1:
            digest = hashlib.sha256(repr((step, last_two)).encode()).digest()
            NOTE_SENDER.send(*_SAME_INPUTS, fingerprint=digest)

    def _check_graph(self, loss: Tensor) -> None:
        waiting: list[Any] = [loss.grad_fn]
        seen: set[Any] = set()
        model_parameters = set(map(id, self._model.parameters()))
        while waiting:
            node = waiting.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            inputs = [function for function, _ in node.next_functions]
            waiting += inputs
            uses_model = any(
                id(getattr(function, "variable", None)) in model_parameters for function in inputs
            )
            if uses_model and any(node._sequence_nr() in gap for gap in self._gaps):
                raise ProgramError(
                    "the loss depends on a forward pass outside the function that backward() calls, where a "
                    "worker's parameters are out of date; call the model inside it, as in "
                    "backward(lambda: criterion(model(x), y))"
                )

    def _check_mode(self) -> None:
        if self._evaluated and self._model.training:
            notice(
                reasons.EVALUATED_ON_WORKER,
                "the script calls model.eval() on the workers too; an evaluation there uses old parameters "
                "and delays the next step, and a new worker repeats all earlier ones",
                "put evaluation, logging and saving under `if backupsync.is_chief():`",
            )

    def _train(self, train: Function, module: nn.Module, mode: bool = True) -> Any:
        self._evaluated |= module is self._model and not mode and not HOOKS.in_forward
        return train(module, mode)

    def _backward(self, backward: Function, tensors: Any, *arguments: Any, **keywords: Any) -> None:
        if self._has_loader() and not HOOKS.in_forward and isinstance(tensors, Tensor):
            self._refuse_own_backward(tensors)
        backward(tensors, *arguments, **keywords)

    def _refuse_own_backward(self, loss: Tensor) -> None:
        if not set(map(id, self._model.parameters())).isdisjoint(map(id, graph_leaves(loss))):
            raise ProgramError(
                "the script calls loss.backward() itself, which only the chief's optimizer would see, and "
                "the chief's batch is a placeholder; compute every loss in the function that you pass to "
                "backupsync.backward()"
            )


def _check_division(loss: Any, accumulate: int) -> None:
    if accumulate > 1 and divisor_of(loss) == accumulate:
        notice(
            reasons.LOSS_DIVIDED_TWICE,
            f"the script divides its loss by {accumulate}, the number of batches per step",
            "if the division is for gradient accumulation, remove it: backward() averages the gradients",
        )


def _next_node_number() -> int:
    """Return the sequence number that this thread's next autograd node will get."""
    return int(torch._C._autograd._get_sequence_nr())
