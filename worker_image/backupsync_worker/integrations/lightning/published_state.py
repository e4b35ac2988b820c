"""The Python state that the chief publishes with the parameters, so that a worker needs no history.

`training_step` may read the Trainer's counters, the learning rate, and attributes that hooks have changed.
"""

from typing import Final

import msgspec
import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync_worker.chief.encoding import decode, encode

_CAPACITY_BYTES: Final = 16 * 1024


class PublishedState(msgspec.Struct, array_like=True):
    """The Lightning Trainer's counters, learning rates and metrics at the start of a step.

    The chief, the copy of the script that runs the optimizer, sends them for the workers' `training_step`.
    """

    global_step: int
    epoch: int
    batch_idx: int
    total_batch_idx: int
    learning_rates: list[float]
    metrics: dict[str, float]
    attributes: bytes
    """The Python attributes that have changed in the process that runs the optimizer, encoded for the workers
    by `ChiefState.publish`. They travel in a buffer of the model, which an older aggregator passes on too."""
    list_lengths: dict[str, int]
    """By name, the length of each list attribute of the LightningModule in the process that runs the
    optimizer. Workers learn from it that a hook has cleared the list there."""
    wants_outputs: bool


class ModelWithState(nn.Module):
    """The module that the job trains: the LightningModule, plus a byte buffer with a `PublishedState`.

    The Trainer's state in the process that runs the optimizer thus reaches the workers together with the
    parameters.
    """

    state: Tensor

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        super().__init__()
        self.module = module
        self.register_buffer("state", torch.zeros(_CAPACITY_BYTES, dtype=torch.uint8, device=device))

    def write(self, state: PublishedState) -> None:
        """Encode the Trainer's `state` into the buffer that the workers get with the next parameters.

        The process that runs the optimizer calls this. Raises ProgramError if the state does not fit.
        """
        encoded = bytearray(encode(state))
        if len(encoded) > _CAPACITY_BYTES:
            raise ProgramError(
                f"the logged metrics and the attributes that hooks have changed take {len(encoded)} bytes, "
                f"but only {_CAPACITY_BYTES} can be sent to the workers; log fewer metrics, or keep large "
                "values in buffers"
            )
        self.state[: len(encoded)] = torch.frombuffer(encoded, dtype=torch.uint8)

    def read(self) -> PublishedState:
        """On a worker, return the Trainer's state, such as its step, that came with the parameters."""
        data = self.state.cpu().numpy().tobytes()
        state: PublishedState = decode(data, self.state.device, PublishedState)
        return state
