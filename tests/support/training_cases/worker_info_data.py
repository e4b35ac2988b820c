"""Streams and a `collate` that call `get_worker_info()`, for loader processes to import."""

from torch.utils.data import IterableDataset, get_worker_info


class SplitsItself(IterableDataset):
    def __iter__(self):
        info = get_worker_info()
        return iter(range(info.id, 8, info.num_workers))


class LacksAFile(IterableDataset):
    def __iter__(self):
        info = get_worker_info()
        raise FileNotFoundError(f"part-{info.id if info else 0}")


def seeded_collate(examples):
    if get_worker_info() is None:
        raise ValueError("no worker info for seeding the generator")
    return examples
