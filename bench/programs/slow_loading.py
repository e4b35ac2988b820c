"""A program whose steps sleep, and whose data takes longer to load than a step."""

import time
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import Dataset, default_collate

from backupsync import Program

STEP_SECONDS: Final = 0.2
BATCH_SIZE: Final = 32
EXAMPLES: Final = 100_000
SLOW_COLLATE: Final = "a `collate` that takes four steps"
RARE_SLOW_READS: Final = "a read of six steps in every fourth batch, on average"


class Examples(Dataset[torch.Tensor]):
    """Small tensors, of which a few take long to read if `has_slow_reads`."""

    def __init__(self, *, has_slow_reads: bool) -> None:
        self._has_slow_reads = has_slow_reads

    def __len__(self) -> int:
        return EXAMPLES

    def __getitem__(self, index: int) -> torch.Tensor:
        if self._has_slow_reads and index % (4 * BATCH_SIZE) == 0:
            time.sleep(6 * STEP_SECONDS)
        return torch.zeros(4)


class SlowLoading(Program):
    """`case` is `SLOW_COLLATE` or `RARE_SLOW_READS`."""

    def __init__(self, case: str) -> None:
        self._case = case

    def model(self) -> nn.Module:
        """Return a model whose step takes no time."""
        return nn.Linear(4, 1)

    def dataset(self) -> Examples:
        """Return the examples of the case."""
        return Examples(has_slow_reads=self._case == RARE_SLOW_READS)

    def collate(self, examples: list[Any]) -> Any:
        """Stand in for a tokenizer or an image processor."""
        if self._case == SLOW_COLLATE:
            time.sleep(4 * STEP_SECONDS)
        return default_collate(examples)

    def loss(self, model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        """Sleep, as a host does while its GPU computes."""
        time.sleep(STEP_SECONDS)
        loss: torch.Tensor = model(batch).sum()
        return loss
