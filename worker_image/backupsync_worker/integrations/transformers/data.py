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
    """Return a loader with only the batches of `loader` that process 0 would get under torchrun.

    It puts them on `device`. Scripts compute their schedules from its length. Anything but a DataLoader is
    returned unchanged.
    """
    if not isinstance(loader, DataLoader):
        return loader
    even = loader.batch_sampler is None or getattr(loader.batch_sampler, "batch_size", None) is not None
    return prepare_data_loader(
        loader, device, chief.world_size(), 0, put_on_device=True, dispatch_batches=False, even_batches=even
    )


class Placeholder(dict[str, torch.Tensor]):
    """An empty dummy batch, which only advances the Trainer's loop.

    Workers read their real batches separately.
    """


class PlaceholderLoader(DataLoader[int]):
    """Stands in for a Trainer's training DataLoader, and yields a dummy for each of its batches.

    It reads no data, because the aggregator chooses the real batches.
    """

    real_loader: Any

    @classmethod
    def like(cls, real_loader: Any, input_name: str) -> "PlaceholderLoader":
        """Return a loader of dummy batches, as long as `real_loader`, whose only key is `input_name`.

        It never ends if `real_loader` has no length.
        """
        positions: Any = range(len(real_loader)) if has_length(real_loader) else _Endless()
        loader = cls(positions, collate_fn=lambda _: Placeholder({input_name: torch.empty(0)}))
        loader.real_loader = real_loader
        return loader


class _Endless(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return itertools.count()
