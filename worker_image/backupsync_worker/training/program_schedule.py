"""Runs a program's `schedule` on its own optimizer objects, and checks the values that it has set."""

import math
from collections.abc import Callable
from typing import Any

from backupsync.errors import ProgramError
from backupsync.optim.plain_values import from_plain
from backupsync.protocol.wire.messages import GroupValues
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.runtime.program_errors import is_transient
from backupsync_worker.training.iteration import Step


class ProgramSchedule:
    """The program's `schedule`, which is `method`."""

    def __init__(self, method: Callable[[Any, Step], Any], optimizer: ProgramOptimizer) -> None:
        self._method = method
        self._optimizer = optimizer
        self._unused_result: str | None = None
        """What the method last returned without changing a group."""

    def values(self, step: Step) -> GroupValues:
        """Return the settings that the method changes in each group, or raise ProgramError."""
        self._optimizer.reset()
        result = self._call(step)
        changes = self._optimizer.changes()
        if not any(changes):
            self._check_unused(result)
            return ()
        for index, values in enumerate(changes):
            self._check_group(index, values, step)
        return changes

    def _call(self, step: Step) -> Any:
        try:
            return self._method(self._optimizer.returned, step)
        except Exception as error:
            if isinstance(error, ProgramError) or is_transient(error):
                raise
            raise ProgramError(
                f"the program's schedule(optimizer, step) raised {type(error).__name__} in iteration "
                f"{step.iteration}: {error}; it gets what optimizer() has returned, and a step with only "
                "`iteration` and `progress`"
            ) from error

    def _check_unused(self, result: object) -> None:
        """Refuse a method whose result changes while the groups do not, like the function of a `LambdaLR`."""
        if not isinstance(result, int | float | dict | list | tuple) or result is self._optimizer.returned:
            return
        shown = f"{result!r:.200}"
        if self._unused_result not in (None, shown):
            raise ProgramError(
                f"the program's schedule() has returned {shown} without changing a group, but its result is "
                'ignored; set group["lr"] in each of the optimizer\'s param_groups, and return nothing'
            )
        self._unused_result = shown

    def _check_group(self, index: int, changes: dict[str, Any], step: Step) -> None:
        settings = self._optimizer.description.groups[index].settings
        for key in changes.keys() & settings.keys():
            first = from_plain(settings[key])
            new = from_plain(changes[key])
            if not _may_replace(first, new):
                raise ProgramError(
                    f"the program's schedule() has set {key} of parameter group {index} to {new!r} in "
                    f"iteration {step.iteration}; set finite numbers of at least 0, in the form of its first "
                    f"value, {first!r}"
                )


def _may_replace(first: Any, new: Any) -> bool:
    """Whether a setting's numbers are still numbers, finite, and not negative unless they were at first."""
    if isinstance(first, tuple | list):
        is_alike = isinstance(new, tuple | list) and len(new) == len(first)
        return is_alike and all(map(_may_replace, first, new))
    if type(first) not in (int, float) or not math.isfinite(first):
        return not (isinstance(new, float) and math.isnan(new))
    return type(new) in (int, float) and math.isfinite(new) and (new >= 0 or first < 0)
