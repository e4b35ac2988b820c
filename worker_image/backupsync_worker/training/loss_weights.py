"""Validates and applies loss weights, such as the number of labelled tokens in a micro-batch."""

import math
from typing import Any, Final

from torch import Tensor

from backupsync.errors import ProgramError
from backupsync_worker.tensors.accumulation import Accumulation

_MAX_LEADING_ZEROS: Final = 32
"""If so many of the first weights are 0, the program probably returns a metric in their place."""
_REMEDY: Final = (
    "as the weight, pass the number of items that the loss averages over, such as labelled tokens; to "
    "report a metric, use backupsync.log()"
)


class WeightedMean:
    """Accumulates the weighted mean gradient of a mini-batch whose weights arrive one at a time.

    Each loss is scaled relative to the first, and the sum is normalized before the last backward. The
    gradient can thus be sent during that backward, and does not depend on how the mini-batch is split.
    """

    def __init__(self) -> None:
        self._first_weight = 0.0
        self.total = 0.0

    def add(
        self, accumulation: Accumulation, loss: Tensor | None, examples: int, weight: float, last: bool
    ) -> None:
        """Add the gradient of `loss`, a mean over `weight` items. None or a weight of 0 skips it."""
        self._first_weight = self._first_weight or weight
        self.total += weight
        if last and self.total:
            accumulation.rescale(self._first_weight / self.total)
        if weight and loss is not None:
            accumulation.add(loss, examples, weight / (self.total if last else self._first_weight), last)
        else:
            accumulation.skip(examples, last)


class WeightValidator:
    """Validates the weights that the program passes with its losses."""

    def __init__(self) -> None:
        self._leading_zeros: int | None = 0
        """How many weights the program has passed while all were 0; None after a nonzero one."""

    def take(self, weight: Any) -> float:
        """Return the weight as a float, or raise ProgramError."""
        try:
            number = float(weight)
        except (TypeError, ValueError, RuntimeError) as error:
            raise ProgramError(
                f"the weight passed with the loss, {weight!r}, is not a number: {error}"
            ) from None
        if not (number == 0 or 1 <= number < math.inf):
            raise ProgramError(
                f"the second value given with the loss, which is its weight, is {number:g}, but must be 0 or "
                f"at least 1; {_REMEDY}"
            )
        if number:
            self._leading_zeros = None
        elif self._leading_zeros is not None:
            self._leading_zeros += 1
            if self._leading_zeros == _MAX_LEADING_ZEROS:
                fact = f"was 0 for each of the first {_MAX_LEADING_ZEROS} losses, so nothing is trained"
                raise ProgramError(f"the weight passed with the loss {fact}; {_REMEDY}")
        return number


def loss_and_weight(result: Any) -> tuple[Any, Any]:
    """Split the result of `Program.loss` into the loss and its weight, which may be None."""
    if isinstance(result, tuple) and len(result) == 2 and not getattr(result[1], "requires_grad", False):
        return result
    return result, None
