"""The loaders that a Trainer sees in a job, where the aggregator chooses the real batches."""

import itertools
from collections.abc import Iterator
from typing import Any

import torch
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader, IterableDataset
from transformers.trainer_utils import has_length

from backupsync_worker import chief


def share_of_process_zero(loader: Any, device: torch.device) -> Any:
    """Return the loader that process 0 has under torchrun. Scripts compute schedules from its length."""
    if not isinstance(loader, DataLoader):
        return loader
    even = loader.batch_sampler is None or getattr(loader.batch_sampler, "batch_size", None) is not None
    return prepare_data_loader(
        loader, device, chief.world_size(), 0, put_on_device=True, dispatch_batches=False, even_batches=even
    )


class Placeholder(dict[str, torch.Tensor]):
    """A batch without tokens, which only advances the Trainer's loop."""


class PlaceholderLoader(DataLoader[int]):
    """Yields a placeholder for each batch of the real loader, without reading any data."""

    real_loader: Any

    @classmethod
    def like(cls, real_loader: Any, input_name: str) -> "PlaceholderLoader":
        """Return placeholders whose only key is `input_name`. They never end if the loader has no length."""
        positions: Any = range(len(real_loader)) if has_length(real_loader) else _Endless()
        loader = cls(positions, collate_fn=lambda _: Placeholder({input_name: torch.empty(0)}))
        loader.real_loader = real_loader
        return loader


class _Endless(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return itertools.count()
