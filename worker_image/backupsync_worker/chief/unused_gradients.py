"""Notices in the chief that the script's optimizer does not get the gradients.

A script may use its gradients in many ways, so they count as unused only while no parameter changes. The
tensors are read only until each call of `step()` has had a gradient once.
"""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

from torch import Tensor, nn
from torch.optim import Optimizer

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync_worker.chief.process import notice, script_line
from backupsync_worker.chief.script_source import all_sources, name_of, running_sources
from backupsync_worker.tensors.tensor_memory import fingerprints

_FEW_STEPS: Final = 5
"""After this many steps whose gradients never reached an optimizer, the script is taken to have a bug, such
as a misplaced `zero_grad()`, unless it seems to discard or use them on purpose."""
_MANY_STEPS: Final = 100
"""How many steps may pass without the gradients reaching an optimizer before the job fails or warns, in a
script that may discard or accumulate them on purpose."""
_USES_GRADIENTS: Final = re.compile(r"\bgrad\b|(?<!scheduler)(?<!sched)\.(step\b|\w+step\()")
_CLEARED: Final = "after the gradients have been cleared", "move zero_grad() above backupsync.backward()"
_OTHER_PARAMETERS: Final = (
    "on parameters that have no gradient",
    "create the optimizer from the parameters of the prepared model, after copying it or replacing layers",
)
_CALL_STEP: Final = "call optimizer.step() after backupsync.backward(), inside the loop"


class UnusedGradientCheck:
    """Checks that the user's script really applies the workers' mean gradients with its optimizer.

    It runs in the chief, the copy of the script that receives those gradients. Its methods raise ProgramError
    if the script trains nothing, for example because it calls `zero_grad()` just before `step()`.
    """

    def __init__(self, model: nn.Module) -> None:
        self._parameters = dict(model.named_parameters())
        self._enabled = True
        self._received: list[Tensor] = []
        """The parameters whose `.grad` was set to a nonzero mean of the workers' gradients in the last step,
        and that the script's optimizer should therefore update. Empty once every `optimizer.step()` call in
        the script has been seen with a gradient."""
        self._checksums: dict[str, int] | None = None
        self._steps = 0
        """The number of training steps in which the model has received a nonzero gradient from the workers,
        counted for as long as it is in doubt whether the script's optimizer applies them."""
        self._discarded = 0
        """The number of steps whose gradients the script cleared without calling any optimizer's `step()`."""
        self._empty_calls: Counter[str] = Counter()
        """For each `optimizer.step()` call in the script that has never had a gradient, by file and line, how
        often it has run without one."""
        self._checked_calls: set[str] = set()
        self._suspicion: str | None = None
        self._trained = False

    def before_step(self, *, has_optimizer: bool) -> None:
        """Raise ProgramError or warn if several steps have passed, and nothing has used their gradients.

        This covers a script that has never called `optimizer.step()`, and whose parameters have not changed.
        It raises only if the script has an optimizer (`has_optimizer`), and its source shows no use of
        gradients.
        """
        if not (self._enabled and self._received) or self._trained or self._empty_calls.total():
            return
        if not any(map(_has_gradient, self._received)):
            self._discarded += 1
        is_due = self._discarded == _FEW_STEPS or self._steps == _MANY_STEPS
        self._checksums = self._checksums or fingerprints(self._parameters)
        if not is_due or self._detect_change():
            return
        fact = f"{script_line()}: nothing has updated the model in {self._steps} steps"
        if has_optimizer and not _script_mentions(_USES_GRADIENTS):
            self._fail(f"{fact}; {_CALL_STEP}")
        if self._steps == _MANY_STEPS:
            self._enabled = False
            if self._discarded and not _script_mentions(re.compile(r"\.grad\b")):
                notice(reasons.GRADIENTS_UNUSED, fact, _CALL_STEP)

    def after_step(self, *, skipped: bool) -> None:
        """Record which parameters have just received a gradient from the workers, to check that it gets used.

        `skipped` means that the workers skipped the whole step, so that none has.
        """
        watches = self._enabled and not skipped and (self._empty_calls or not self._trained)
        self._received = list(filter(_has_gradient, self._parameters.values())) if watches else []
        if self._received:
            self._steps += 1
        if self._trained and self._received and not self._steps % _MANY_STEPS:
            self._empty_calls.clear()  # the script may never make these calls again

    @contextmanager
    def stepping(self, optimizer: Optimizer) -> Iterator[None]:
        """Wrap one `optimizer.step()`, and check that the optimizer's parameters have gradients."""
        call = f"{script_line()}: {type(optimizer).__name__}.step()"
        if self._enabled:
            self._check(call, optimizer)
        yield
        # Weight decay is no training. A custom optimizer, however, may keep its gradients elsewhere.
        if self._enabled and self._checksums and type(optimizer).__module__.startswith("torch.optim."):
            self._checksums = fingerprints(self._parameters)

    def at_end(self) -> None:
        """At the script's end, raise ProgramError if its optimizer has only ever stepped without gradients.

        This catches a script that was too short for the check during training, or that caught its error.
        """
        if self._enabled and self._suspicion and not (self._trained or self._detect_change()):
            self._fail(self._suspicion)

    def _check(self, call: str, optimizer: Optimizer) -> None:
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
        if call in self._checked_calls or any(map(_has_gradient, parameters)):
            self._checked_calls.add(call)
            del self._empty_calls[call]
            self._trained = True
            self._checksums = None
            return
        self._empty_calls.setdefault(call, 0)
        if not self._received or self._detect_change():
            return
        ids = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        cleared = not ids.isdisjoint(map(id, self._received))
        when, remedy = _CLEARED if cleared else _OTHER_PARAMETERS
        fact = f"{call} is called {when}, so it trains nothing"
        self._suspicion = f"{fact}; {remedy}"
        self._empty_calls[call] += 1
        if self._empty_calls[call] < _FEW_STEPS:
            return
        allowed_steps = _MANY_STEPS if cleared and _may_discard_gradients() else _FEW_STEPS
        if self._steps >= allowed_steps and not self._trained:
            self._fail(self._suspicion)
        if self._trained:  # the script may mean to discard some gradients
            self._checked_calls.add(call)
            if cleared and not _script_mentions(re.compile(r"\.grad\b|clip_grad|isnan|isfinite")):
                notice(reasons.GRADIENTS_UNUSED, fact, remedy)

    def _detect_change(self) -> bool:
        """Return whether a parameter has changed since its checksum was last taken.

        If so, the script updates its model in some way other than the `optimizer.step()` calls that are
        watched, and the check for unused gradients is turned off.
        """
        before = self._checksums
        self._checksums = fingerprints(self._parameters)
        self._enabled = before in (None, self._checksums)
        return not self._enabled

    def _fail(self, message: str) -> NoReturn:
        self._suspicion = message
        raise ProgramError(message)


def _has_gradient(parameter: Tensor) -> bool:
    return parameter.grad is not None and (parameter.grad.is_sparse or bool(parameter.grad.any()))


def _script_mentions(pattern: re.Pattern[str]) -> bool:
    return any(pattern.search(source.code) for source in all_sources())


def _may_discard_gradients() -> bool:
    """Return whether the script clears its gradients only in some steps, such as those with a large norm."""
    branches = (node for source in running_sources() for node in source.nodes if isinstance(node, ast.If))
    for branch in branches:
        names = set(map(name_of, ast.walk(branch)))
        if "zero_grad" in names and "step" not in names:
            return True
    return False
