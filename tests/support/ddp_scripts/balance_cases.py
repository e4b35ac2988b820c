"""Trains scripts with balanced batches while the slow rank changes, and one process on the global batches.

`run` starts this file once per rank. The ranks are in DDP mode, but have no aggregator.
"""

import itertools
import os
import random
import sys
import time
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.nn.functional import all_reduce
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

import backupsync.ddp
from backupsync.errors import BackupSyncError
from backupsync_worker.ddp.start import Rank
from ddp_scripts.ddp_cases import run_ranks
from ddp_scripts.pretended_work import RankClock

BATCH, RANKS, MAX_EPOCHS = 8, 2, 30
SECONDS = 0.002
"""For one example on the fast rank."""
CLOCK = RankClock()
PRETENDED_FACTOR = 500
"""Pretended work takes no real time, so it can be far longer than any delay of the host."""


def work(seconds):
    """Let the rank report a step of this relative length."""
    CLOCK.work(PRETENDED_FACTOR * seconds)


class Plain:
    """Has a short last batch, and an example that the sampler repeats."""

    micro_batches, steps, pause = 1, None, staticmethod(work)
    multiple_of = 1
    sampler = staticmethod(DistributedSampler)
    skipped = 0

    def __init__(self, device):
        torch.manual_seed(0)
        self.device, self.slow, self.alone = device, 0, True
        self.data = torch.randn(181 + 2 * list(CASES.values()).index(type(self)), 4, dtype=torch.float64)
        self.model, self.critic = (nn.Linear(4, 4).to(device, torch.float64) for _ in range(2))

    def wrap(self):
        self.model = DistributedDataParallel(self.model)

    def loader(self, sampler):
        return DataLoader(self.data, BATCH, sampler=sampler)

    def seconds(self, examples):
        return 0 if self.alone else examples * SECONDS * (4 if dist.get_rank() == self.slow else 1)

    def losses(self, x):
        yield (self.model(x) - x.sin()).square().mean()

    def after_step(self, loader):
        pass

    def parameters(self):
        return [*self.model.parameters(), *self.critic.parameters()]

    def train(self, loader, optimizer):
        sizes = []
        for number, x in enumerate(itertools.islice(loader, self.steps), 1):
            sizes.append(len(x))
            self.pause(self.seconds(len(x)))
            last = number % self.micro_batches == 0 or number == len(loader)
            with nullcontext() if last or self.alone else self.model.no_sync():
                for loss in self.losses(x.to(self.device, non_blocking=True)):
                    (loss * (1 if self.alone else loader.weight)).backward()
                    if last:
                        optimizer.step()
                        optimizer.zero_grad()
            self.after_step(loader)
        return sizes


class Prefetching(Plain):
    """The ranks prefetch by different amounts, and leave each epoch early."""

    steps = 10

    def loader(self, sampler):
        options = {"num_workers": 1, "persistent_workers": True, "prefetch_factor": 1 + 4 * dist.get_rank()}
        return DataLoader(self.data, batch_sampler=BatchSampler(sampler, BATCH, False), **options)


class SlowLoaderProcess(Plain):
    """Loading overlaps a step of fixed length, so the script itself waits for only a part of it."""

    def pause(self, seconds):
        time.sleep(0 if self.alone else 3 * BATCH * SECONDS)

    def loader(self, sampler):
        options = {"num_workers": 1, "multiprocessing_context": "fork"}  # this case cannot be pickled
        return DataLoader(self.data, BATCH, sampler=sampler, collate_fn=self.collate, **options)

    def collate(self, examples):
        time.sleep(2 * self.seconds(len(examples)))
        return torch.stack(examples)


class OneRankIterates(Plain):
    def after_step(self, loader):
        if dist.get_rank() == 0:
            assert len(list(loader)) == len(loader)


class OneRankCountsMoreSteps(Plain):
    """Rank 0 computes a saliency map, which counts as an iteration if no optimizer can be seen."""

    def after_step(self, loader):
        if not self.alone:
            dist.all_gather_object(keys := [None] * RANKS, loader._current[1].key)
            assert len(set(keys)) == 1, keys
            if dist.get_rank() == 0:
                torch.ones(1, requires_grad=True).sum().backward()
                Rank.current.hooks.reporter.count_joined_iteration()


class Accumulation(Plain):
    micro_batches = 2


class TwoModels(Plain):
    def wrap(self):
        self.model, self.critic = map(DistributedDataParallel, (self.model, self.critic))

    def losses(self, x):
        made = self.model(x)
        yield (self.critic(made.detach()) - 1).square().mean()
        yield self.critic(made).square().mean()


class CollectiveInBackward(Plain):
    def losses(self, x):
        total = (y := self.model(x)).sum(0)
        yield (y - (total if self.alone else all_reduce(total)) / 50 - x.sin()).square().mean()


class Fsdp2(Plain):
    def wrap(self):
        from torch.distributed.fsdp import fully_shard

        fully_shard(self.model, mesh=dist.init_device_mesh(self.device.type, (RANKS,)))


class SlowGpu(Plain):
    def pause(self, seconds):
        import_module("mock_cuda").busy(3 * seconds)

    def train(self, loader, optimizer):
        torch.cuda.set_sync_debug_mode("error" if optimizer.state else "default")  # from the second epoch on
        sizes = super().train(loader, optimizer)
        torch.cuda.set_sync_debug_mode("default")
        torch.cuda.synchronize()
        return sizes


class FetchesAhead(Plain):
    def train(self, loader, optimizer):
        batches, sizes = ((x, 1 if self.alone else loader.weight) for x in loader), []
        for (x, weight), _ in itertools.pairwise(itertools.chain(batches, [None])):
            sizes.append(len(x))
            self.pause(self.seconds(len(x)))
            (next(self.losses(x)) * weight).backward()
            optimizer.step()
            optimizer.zero_grad()
        return sizes


class Pairs(Plain):
    """Without `multiple_of`, the sizes would be 11 and 5."""

    multiple_of = 2

    def seconds(self, examples):
        return 0 if self.alone else examples * SECONDS * (4.4 if dist.get_rank() == self.slow else 2)

    def train(self, loader, optimizer):
        sizes = super().train(loader, optimizer)
        assert all(size % 2 == 0 for size in sizes[:-1]), sizes
        return sizes


class RepeatingSampler:
    """Gives each rank a contiguous part of an order that has some examples twice."""

    def __init__(self, dataset, num_replicas, rank, seed=0):
        self.size = len(dataset)
        self.num_replicas = num_replicas
        self.rank = rank
        self.seed = seed
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return self.size // self.num_replicas

    def __iter__(self):
        order = random.Random(self.seed + self.epoch).choices(range(self.size), k=self.size)
        return iter(order[self.rank * len(self) :][: len(self)])


class CustomSampler(Plain):
    sampler = RepeatingSampler


class Resumed(Plain):
    """Begins each epoch within a block of batches that share their sizes."""

    skipped = 1


CASES = {kind.__name__: kind for kind in (Plain, *Plain.__subclasses__())}


def weights(case):
    whole = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in case.parameters()]
    return torch.cat([one.detach().cpu().flatten() for one in whole])


def train(case):
    """Slow down each rank in turn, until it has smaller batches. Return the sizes by epoch."""
    case.wrap()
    case.alone = False
    sampler = case.sampler(case.data, RANKS, dist.get_rank(), seed=3)
    sizes = []
    loader = backupsync.ddp.balance(case.loader(sampler), max_batch_size=12, multiple_of=case.multiple_of)
    optimizer = torch.optim.SGD(case.parameters(), lr=0.01, momentum=0.9)
    while case.slow < RANKS:
        assert len(sizes) < MAX_EPOCHS, sizes
        loader.set_epoch(len(sizes))
        loader.skip_first_batches(case.skipped)
        sizes.append(case.train(loader, optimizer))
        case.slow += sizes[-1][9] < BATCH if dist.get_rank() == case.slow else sizes[-1][9] > BATCH
    return sizes


def train_alone(case, epochs):
    optimizer = torch.optim.SGD(case.parameters(), lr=0.01, momentum=0.9)
    samplers = [case.sampler(case.data, RANKS, rank, seed=3) for rank in range(RANKS)]
    for epoch in range(epochs):
        for sampler in samplers:
            sampler.set_epoch(epoch)
        loaders = [DataLoader(case.data, BATCH, sampler=sampler) for sampler in samplers]
        case.train([torch.cat(parts) for parts in zip(*loaders, strict=True)][case.skipped :], optimizer)
    return weights(case)


def misuse(examples, reads=lambda step: True, wrapper=iter, maximum=12, sampler=DistributedSampler):
    """Return the warning or the error, and whether all batches were those of the original loader."""
    data, messages, batches = torch.arange(float(examples))[:, None], [], []
    Rank.current.connection.warn = lambda warning: messages.append(f"{warning.reason}: {warning.fact}")
    model = DistributedDataParallel(nn.Linear(1, 1))
    original = DataLoader(data, BATCH, sampler=sampler(data))
    expected = list(original)
    try:
        loader = backupsync.ddp.balance(original, max_batch_size=maximum)
        for step, x in enumerate(wrapper(loader)):
            work(len(x) * SECONDS * (1 + 3 * dist.get_rank()))
            (model(x).mean() * (loader.weight if reads(step) else 1)).backward()
            batches.append((x, loader.weight))  # this read is too late to count
    except BackupSyncError as error:
        messages.append(f"error: {error}")
    return "".join(messages[:1]), all(torch.equal(x, y) for (x, _), y in zip(batches, expected, strict=False))


def changed(loader, change):
    yield from loader
    change(loader)
    yield from loader


def peeking(loader):
    for number, x in enumerate(loader, 1):
        if number == len(loader):
            next(iter(loader))
        yield x


def epochs(loader, numbers):
    for number in numbers:
        loader.set_epoch(number)
        yield from loader


def after_a_trial(loader):
    yield next(iter(loader))
    yield from loader


def interrupted(loader):
    yield from itertools.islice(loader, 3)
    loader.skip_first_batches(3)
    yield from loader


def seeded_by_rank(data):
    return RepeatingSampler(data, RANKS, dist.get_rank(), seed=dist.get_rank())


def torch_sampler_seeded_by_rank(data):
    return DistributedSampler(data, seed=42 + dist.get_rank())


def torch_sampler_with_epoch_by_rank(data):
    sampler = DistributedSampler(data)
    sampler.set_epoch(dist.get_rank())
    return sampler


def later_disagreement():
    """Return the warnings, and the last full batch's size before and after the ranks' seeds differ."""
    sizes = []

    def batches(loader):
        for epoch in range(MAX_EPOCHS):
            loader.set_epoch(epoch)
            for x in loader:
                yield x
            if len(x) != BATCH:
                break
        sizes.append(len(x))
        loader.sampler.seed = 100 + dist.get_rank()
        for x in loader:
            yield x
        sizes.append(len(x))

    return misuse(320, wrapper=batches)[0], sizes


class PrivateEpochSampler:
    """Has no attribute `epoch`."""

    def __init__(self, dataset):
        self.rank = dist.get_rank()
        self.num_replicas = RANKS
        self._size = len(dataset)
        self._epoch = 0

    def set_epoch(self, epoch):
        self._epoch = epoch

    def __len__(self):
        return self._size // RANKS

    def __iter__(self):
        order = random.Random(self._epoch).sample(range(self._size), self._size)
        return iter(order[self.rank :: RANKS])


def after_a_look(loader, ranks):
    if dist.get_rank() in ranks:
        next(iter(loader))
    yield from epochs(loader, [1, 2])


def several_loaders(datasets, combine=zip, numbers=(0, 1), renewed=False):
    """Return the reasons of the warnings. `combine` gives the batches of each step, with their weights."""

    def balanced(data):
        loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
        return backupsync.ddp.balance(loader, max_batch_size=12)

    def weighted(loader):
        return ((x, loader.weight) for x in loader)

    warnings = set()
    Rank.current.connection.warn = lambda warning: warnings.add(str(warning.reason))
    model = DistributedDataParallel(nn.Linear(1, 1))
    loaders = list(map(balanced, datasets))
    for number in numbers:
        if renewed:
            loaders = list(map(balanced, datasets))
        for loader in loaders:
            loader.set_epoch(number)
        for parts in combine(*map(weighted, loaders)):
            model(torch.cat([x * weight for x, weight in parts])).mean().backward()
    return sorted(warnings)


def in_turn(*loaders):
    return ([batch] for batch in itertools.chain(*loaders))


def two_datasets():
    return [torch.ones(64, 1), torch.zeros(64, 1)]


def new_collate(_):
    raise BackupSyncError("the new collate_fn has run")


def misuses():
    Rank.current.backups = 1
    with_backups, Rank.current.backups = misuse(399), 0
    return {
        "backups": with_backups,
        "never": misuse(400, lambda _: False),
        "one rank": misuse(401, lambda _: dist.get_rank() == 1),
        "ahead": misuse(402, wrapper=lambda loader: (x for x, _ in itertools.pairwise(loader))),
        "later": misuse(403, lambda step: step != 20),
        "cycle": misuse(96, wrapper=lambda loader: itertools.islice(itertools.cycle(loader), 9)),
        "peek": misuse(112, wrapper=peeking),
        "size": misuse(32, wrapper=lambda x: changed(x, lambda _: setattr(x.batch_sampler, "batch_size", 9))),
        "collate": misuse(33, wrapper=lambda x: changed(x, lambda _: setattr(x, "collate_fn", new_collate))),
        "same order": misuse(48, wrapper=lambda loader: epochs(loader, [0, 1, 1])),
        "new order": misuse(49, wrapper=lambda loader: epochs(loader, [0, 1, 2])),
        "unshuffled": misuse(
            50,
            wrapper=lambda loader: epochs(loader, [0, 0]),
            sampler=partial(DistributedSampler, shuffle=False),
        ),
        "trial": misuse(51, wrapper=after_a_trial),
        "interrupted": misuse(97, wrapper=interrupted),
        "copy": misuse(
            52, wrapper=lambda loader: DataLoader(loader.dataset, batch_sampler=loader.batch_sampler)
        ),
        "look": misuse(54, wrapper=partial(after_a_look, ranks=[0, 1]), sampler=PrivateEpochSampler),
        "one looks": misuse(56, wrapper=partial(after_a_look, ranks=[0]), sampler=PrivateEpochSampler),
        "seeds": misuse(405, sampler=seeded_by_rank),
        "torch seeds": misuse(406, sampler=torch_sampler_seeded_by_rank),
        "torch epochs": misuse(407, sampler=torch_sampler_with_epoch_by_rank),
        "lengths": misuse(409 + dist.get_rank()),
        "later seeds": later_disagreement(),
        "zipped": several_loaders(two_datasets()),
        "zipped on one dataset": several_loaders([torch.ones(64, 1)] * 2),
        "in turn": several_loaders(two_datasets(), in_turn),
        "zipped again": several_loaders(two_datasets(), numbers=[0, 0]),
        "new loaders again": several_loaders(two_datasets(), numbers=[0, 0], renewed=True),
        "list again": several_loaders([list(torch.ones(64, 1))], numbers=[0, 0]),
        "limits": misuse(404, wrapper=lambda _: (), maximum=12 + dist.get_rank()),
    }


def main(directory, backend, rank, *names):
    device = torch.device("cuda", int(rank)) if backend == "nccl" else torch.device("cpu")
    if backend == "nccl":
        torch.cuda.set_device(device)
    dist.init_process_group(backend, f"file://{directory}/store", rank=int(rank), world_size=RANKS)
    CLOCK.install()
    connection = Rank(backups=0, node="").connection
    connection.poll_skip_permission = lambda *_: rank == "1"  # as if b had been raised while the job runs
    found = {}
    for name in names:
        if name == "misuses":
            found[name] = misuses()
        else:
            found[name] = {"sizes": train(case := CASES[name](device)), "weights": weights(case)}
    for name in (name for name in names if name in CASES):
        found[name]["alone"] = train_alone(CASES[name](torch.device("cpu")), len(found[name]["sizes"]))
    torch.save(found, Path(directory, f"{rank}.pt"))
    dist.all_reduce(last := torch.zeros(1, device=device))
    os._exit(int(last.item()))


def run(directory, backend, names):
    """Return what each rank found, by case."""
    run_ranks([[__file__, directory, backend, str(rank), *names] for rank in range(RANKS)])
    found = [torch.load(directory / f"{rank}.pt") for rank in range(RANKS)]
    return {name: [one[name] for one in found] for name in names}


def check(ranks):
    for rank in ranks:
        assert BATCH < max(map(max, rank["sizes"])) <= 12
        torch.testing.assert_close(rank["weights"], rank["alone"], atol=1e-12, rtol=0)


if __name__ == "__main__":
    main(*sys.argv[1:])
