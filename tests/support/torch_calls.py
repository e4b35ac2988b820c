"""Counts torch calls, for tests of how much work the host does."""

import torch
from torch.overrides import TorchFunctionMode


class CallCounter(TorchFunctionMode):
    """Counts the torch calls that return a tensor, each of which costs the host some microseconds."""

    calls = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        self.calls += isinstance(result, torch.Tensor)
        return result
