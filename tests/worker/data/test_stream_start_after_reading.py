"""A changed stream is recognized even if reading it changes the order of its next pass."""

import copy
import gc
import itertools
import os
import random
import threading
import time
from functools import partial
from types import ModuleType

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset

from backupsync_worker.data.streams import clock_seeds
from backupsync_worker.tensors import kept_generators

from .test_stream_start import Numbers, start_of, without_the_modules_of_other_tests  # noqa: F401
from .test_stream_states import LENGTH, Rows, Worker


class OwnGenerator(Numbers):
    def __init__(self, numbers):
        super().__init__(numbers)
        self.generator = random.Random(0)

    def __iter__(self):
        return iter(self.generator.sample(self.numbers, len(self.numbers)))


class CountsItsPasses(Numbers):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(random.Random(self.passes).sample(self.numbers, len(self.numbers)))


class NoisyByOwnGenerator(Numbers):
    def __init__(self, numbers):
        super().__init__(numbers)
        self.generator = np.random.default_rng(0)

    def __iter__(self):
        return (number + self.generator.random() for number in self.numbers)


class NoisyByTorch(Numbers):
    def __init__(self, numbers):
        super().__init__(numbers)
        self.generator = torch.Generator().manual_seed(2**32 - 1)

    def __iter__(self):
        return (number + torch.rand((), generator=self.generator) for number in self.numbers)


class NoisyByEntropy(NoisyByTorch):
    def __init__(self):
        super().__init__(range(LENGTH))
        self.generator.seed()


class RowsByEntropy(Rows):
    def __init__(self):
        super().__init__()
        self.generator = torch.Generator()
        self.generator.seed()

    def example(self, row):
        return torch.randint(10**9, (), generator=self.generator)


class ShardsWithOwnGenerators(Numbers):
    def shard(self, rank, total):
        return OwnGenerator(self.numbers[rank::total])


@pytest.mark.parametrize("first_number", [0, 5000])
@pytest.mark.parametrize(
    "create", [OwnGenerator, CountsItsPasses, NoisyByOwnGenerator, NoisyByTorch, ShardsWithOwnGenerators]
)
def test_only_other_examples_are_a_change_and_the_comparison_changes_none(create, first_number):
    before = Worker(create(range(LENGTH)), total=2, reading="first")
    before.read(0)
    numbers = range(first_number, first_number + LENGTH)
    expected = Worker(create(numbers), total=2, reading="first").read(0)
    resumed = Worker(create(numbers), total=2, reading="first")
    assert resumed.batches.has_stream_changed(start_of(before)) is bool(first_number)
    assert resumed.read(0) == expected


@pytest.mark.parametrize("create", [NoisyByEntropy, RowsByEntropy])
def test_a_kept_generator_with_a_seed_from_the_systems_entropy_is_no_change(create):
    before = Worker(create())
    before.read(0)
    assert Worker(create()).batches.has_stream_changed(start_of(before)) is False


class Sampler(Numbers):
    """Draws numbers from `first` on."""

    def __init__(self, kind, seed, first=0):
        self.first = first
        setattr(self, "seed" if kind in NUMBERS else "generator", (NUMBERS | GENERATORS)[kind](seed))

    def __iter__(self):
        source = np.random.default_rng(self.seed) if hasattr(self, "seed") else self.generator
        draw = partial(torch.rand, (), generator=source) if type(source) is torch.Generator else source.random
        return (self.first + float(draw()) for _ in range(LENGTH))


def used_legacy_generator(seed):
    generator = np.random.RandomState(seed)
    generator.random()
    return generator


NUMBERS = {"number": int, "pair": lambda seed: (seed, 0), "array": lambda seed: np.array([seed])}
PLAIN_GENERATORS = {
    "python": random.Random,
    "copied": lambda seed: copy.deepcopy(random.Random(seed)),
    "numpy": np.random.default_rng,
    "legacy": np.random.RandomState,
    "torch": lambda seed: torch.Generator().manual_seed(seed),
}
GENERATORS = PLAIN_GENERATORS | {
    "text": lambda seed: random.Random(f"{seed}-0"),
    "list": lambda seed: np.random.default_rng([seed, 0]),
    "used": used_legacy_generator,
}
CLOCK = 1_800_000_000
REFUSED = (True, [])
WARNED = (False, ["DataChanged"])


def resume_sampler(kind, seed_before, seed, first=0):
    """Return whether the resume is refused, and its warnings."""
    with kept_generators.KEPT_GENERATORS.enabling():
        before = Worker(Sampler(kind, seed_before))
        before.read(0)
        resumed = Worker(Sampler(kind, seed, first))
        has_changed = resumed.batches.has_stream_changed(start_of(before))
    return has_changed, [reason for reason, _, _ in resumed.warnings]


@pytest.mark.parametrize("kind", NUMBERS | GENERATORS)
def test_a_seed_from_the_clock_only_warns_but_other_data_with_the_same_large_seed_is_refused(kind):
    assert resume_sampler(kind, CLOCK, CLOCK + 1) == WARNED
    assert resume_sampler(kind, CLOCK, CLOCK, first=100) == REFUSED


@pytest.mark.parametrize("kind", ["number", *PLAIN_GENERATORS])
def test_an_edit_of_a_small_seed_is_refused(monkeypatch, kind):
    monkeypatch.setattr(os, "getpid", lambda: 7)
    assert resume_sampler(kind, 1, 9999) == REFUSED


@pytest.mark.parametrize("seed", [7, 10_000])
def test_the_process_id_and_five_digits_are_no_small_seeds(monkeypatch, seed):
    monkeypatch.setattr(os, "getpid", lambda: 7)
    assert resume_sampler("python", 1, seed) == WARNED


def add_module(monkeypatch, file, source):
    file.parent.mkdir(exist_ok=True)
    file.write_text(source)
    module = ModuleType(file.stem)
    module.__file__ = str(file)
    monkeypatch.setitem(clock_seeds.sys.modules, file.stem, module)
    return module


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("seed = int(time.time()) % 1000", WARNED),
        ("Stream(int(time() * 1000) % 10**4)", WARNED),
        ("seed = (time.time_ns() + rank) & 0xFFFF", WARNED),
        ("seed = int(datetime.now().timestamp()) % LIMIT", WARNED),
        ("seed = datetime.now().second", WARNED),
        ("seed = os.getpid() % 100", WARNED),
        ("seed = args.seed or int(time.time())", REFUSED),
        ("seed = args.seed or int(time.time()) % (2**32 - 1)", REFUSED),
        ("seed = args.seed or time.time_ns() & 0x7FFFFFFF", REFUSED),
        ("name = int(time.time() * 1000) % 10**9", REFUSED),
        ("seed = args.seed or int(time.time()) % (1 << 31)", REFUSED),
        ("seconds = (time.time() - began) % 60", REFUSED),
        ("print('%d' % time.time(), step % 10)", REFUSED),
        ("time.time() % is no Python", REFUSED),
    ],
)
def test_another_small_seed_only_warns_if_the_program_reduces_the_clock(
    monkeypatch, tmp_path, code, expected
):
    monkeypatch.setattr(os, "getpid", lambda: 7)
    add_module(monkeypatch, tmp_path / "users_settings.py", code)
    assert resume_sampler("number", 1, 2) == expected


@pytest.mark.parametrize("kind", ["number", *PLAIN_GENERATORS])
def test_a_program_that_reduces_the_clock_is_refused_other_data_with_the_same_seed(
    monkeypatch, tmp_path, kind
):
    add_module(monkeypatch, tmp_path / "users_settings.py", "run = int(time.time()) % 1000")
    assert resume_sampler(kind, 1, 2) == WARNED
    assert resume_sampler(kind, 1, 1, first=100) == REFUSED


def test_a_library_that_reduces_the_clock_excuses_no_seed(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "getpid", lambda: 7)
    add_module(monkeypatch, tmp_path / "site-packages" / "ports.py", "port = int(time.time()) % 1000")
    assert resume_sampler("number", 1, 2) == REFUSED


class RemovesItsFile(Numbers):
    def __init__(self, file):
        super().__init__()
        self.file = file

    def __del__(self):
        self.file.unlink(missing_ok=True)


def test_the_copy_for_the_comparison_does_not_release_what_the_stream_uses(tmp_path):
    before = Worker(Numbers())
    before.read(0)
    file = tmp_path / "cache"
    file.touch()
    resumed = Worker(Mixture(RemovesItsFile(file)))
    assert resumed.batches.has_stream_changed(start_of(before)) is False
    gc.collect()
    assert file.exists()


READS_AHEAD = """
import threading
from torch.utils.data import IterableDataset

class ReadsAhead(IterableDataset):
    prepared = 0

    def __iter__(self):
        if self.done is not None:
            threading.Thread(target=self.done.wait).start()
        return iter(range(1000))
"""


class Mixture(IterableDataset):
    def __init__(self, *sources):
        self.sources = list(sources)
        self.experience = []

    def __iter__(self):
        return iter(self.sources[0])


@pytest.mark.parametrize(
    ("folder", "has_thread", "feeds_wrapper", "is_fed"),
    [
        ("site-packages", True, False, False),
        ("site-packages", True, True, True),
        ("site-packages", False, False, True),
        ("project", True, False, True),
    ],
)
def test_what_a_librarys_threads_change_in_its_stream_is_not_taken_for_training(
    monkeypatch, tmp_path, folder, has_thread, feeds_wrapper, is_fed
):
    module = add_module(monkeypatch, tmp_path / folder / "reads_ahead.py", READS_AHEAD)
    exec(READS_AHEAD, vars(module))
    done = threading.Event()
    source = module.ReadsAhead()
    source.done = done if has_thread else None
    stream = Mixture(Mixture(source))
    worker = Worker(stream)
    try:
        for ticket in range(3):
            worker.read(ticket, ticket + 1)
            source.prepared += 1
            stream.experience += [ticket] * feeds_wrapper
    finally:
        done.set()
    assert (start_of(worker).digests == b"") is is_fed


class SeedsEachPassByTheSecond(Numbers):
    def __iter__(self):
        return iter(random.Random(int(time.time())).choices(self.numbers, k=LENGTH))


class SharesItsEpoch(Numbers):
    """Its copies count their passes together."""

    epochs = itertools.count()

    def __iter__(self):
        return iter(random.Random(next(self.epochs)).sample(self.numbers, LENGTH))


class SharesNextEpoch(Numbers):
    """Its copies share that property, as those of mosaicml-streaming do."""

    def __init__(self, numbers):
        super().__init__(numbers)
        epochs = [0]
        self.epochs = lambda: epochs

    @property
    def next_epoch(self):
        return self.epochs()[-1]

    @next_epoch.setter
    def next_epoch(self, epoch):
        self.epochs().append(epoch)

    def __iter__(self):
        self.next_epoch += 1
        return iter(random.Random(self.next_epoch).sample(self.numbers, LENGTH))


def test_a_stream_whose_copies_share_its_next_epoch_is_compared_and_keeps_that_epoch():
    before = Worker(SharesNextEpoch(range(LENGTH)))
    before.read(0)
    changed = SharesNextEpoch(range(5000, 5000 + LENGTH))
    assert Worker(changed).batches.has_stream_changed(start_of(before)) is True
    assert changed.next_epoch == 1


class CannotBeCopied(Numbers):
    def __init__(self):
        super().__init__(range(1, LENGTH))

    def __deepcopy__(self, _):
        raise TypeError("it holds a connection")


@pytest.mark.parametrize("create", [SeedsEachPassByTheSecond, SharesItsEpoch, CannotBeCopied])
def test_other_examples_that_a_second_read_does_not_confirm_cause_a_warning(create):
    before = Worker(Numbers())
    before.read(0)
    resumed = Worker(create())
    assert resumed.batches.has_stream_changed(start_of(before)) is False
    assert [reason for reason, _, _ in resumed.warnings] == ["DataChanged"]
