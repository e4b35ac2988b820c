"""Explains how to replace a DataLoader that was given as the dataset, and what would be lost."""

from collections.abc import Iterator
from typing import Any

from torch.utils import data

from backupsync.spec.suggestions import kept_by_ddp_mode


def dataloader_advice(loader: data.DataLoader[Any]) -> str:
    """Name the settings of `loader` that its dataset alone would lose, and how to replace them."""
    batch_size = getattr(loader.batch_sampler, "batch_size", None)
    advice = "return the DataLoader's .dataset instead and set spec.training.batchSize"
    if batch_size is not None:
        advice += f" to {batch_size}"
    lost = [*_lost_order(loader), *_lost_settings(loader)]
    if lost:
        advice += f". That loses {'; '.join(lost)}"
    return f"{advice}. {kept_by_ddp_mode('DataLoader')}"


def _lost_order(loader: data.DataLoader[Any]) -> Iterator[str]:
    if isinstance(loader.dataset, data.IterableDataset):
        return
    batch_sampler = loader.batch_sampler
    if batch_sampler is not None and type(batch_sampler) is not data.BatchSampler:
        name = type(batch_sampler).__name__
        yield f"its batch_sampler, a {name} (make each item a whole batch, and unpack it in collate())"
        return
    sampler = getattr(batch_sampler, "sampler", loader.sampler)
    kind = type(sampler)
    if kind is data.SequentialSampler or (type(sampler) is data.DistributedSampler and not sampler.shuffle):
        yield "shuffle=False (the job shuffles in every epoch, and keeps only an IterableDataset's order)"
    elif kind is data.SubsetRandomSampler:
        yield "its SubsetRandomSampler (return a Subset with the same indices)"
    elif not _only_shuffles(sampler):
        yield (
            f"its sampler, a {kind.__name__} (the job uses every example once per epoch; to weight them, "
            "draw them in the dataset's __getitem__, as in the guide's \"Weighted sampling\")"
        )


def _only_shuffles(sampler: object) -> bool:
    if type(sampler) is data.RandomSampler:
        return not sampler.replacement and sampler.num_samples == len(sampler.data_source)
    return type(sampler) is data.DistributedSampler


def _lost_settings(loader: data.DataLoader[Any]) -> Iterator[str]:
    if loader.batch_sampler is None:
        yield "batch_size=None (if each item is a whole batch, set batchSize to 1 and unpack it in collate())"
    if getattr(loader.batch_sampler, "drop_last", False):
        yield "drop_last=True (set spec.training.loader.dropLast to true)"
    if loader.collate_fn not in (data.default_collate, data.default_convert):
        yield "its collate_fn (move it into the program's collate() method)"
    if loader.num_workers:
        yield f"num_workers={loader.num_workers} (set spec.training.loader.workers)"
    if loader.worker_init_fn is not None:
        yield "its worker_init_fn (the job seeds loader processes itself; open files at their first use)"
