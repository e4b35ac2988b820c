"""Which passes a rank may skip, for real loaders and samplers, in rank 1 of 4."""

import itertools
import random
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from message_facts import mentions
from tools import ROOT
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, TensorDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from backupsync_worker.ddp import training_data
from backupsync_worker.ddp.measurement.loader_hooks import LoaderHooks

RANK = 1
WORLD = 4
DATA = list(range(320))
BATCH = 8
STEPS = len(DATA) // WORLD // BATCH


class Script:
    """Stands for the reporter of a rank whose every step is one pass. `passes` has a + if it may skip."""

    def __init__(self):
        self.iteration = 0
        self.backward_passes = 0
        self.passes = ""
        self.flaws = set()
        self.data = training_data.TrainingData(self)
        self.host = None

    def step(self):
        self.backward_passes += 1
        verdict = self.data.verdict()
        self.passes += "+" if verdict.is_fair else "-"
        self.flaws |= {verdict.flaw} - {""}
        self.iteration += 1

    def train(self, batches):
        for _ in batches:
            self.step()

    def train_epochs(self, loader, sampler, epochs=(0, 1)):
        for epoch in epochs:
            sampler.set_epoch(epoch)
            self.train(loader)

    def assert_skips_from_the_second_pass(self):
        assert (self.passes, self.flaws) == ("-" + "+" * (self.iteration - 1), set())

    def assert_never_skips(self, *facts):
        assert "+" not in self.passes
        assert any(mentions(flaw, *facts) for flaw in self.flaws), self.flaws


@pytest.fixture
def script(monkeypatch):
    script = Script()
    hooks = LoaderHooks(script, None, None, script.data, None)
    original = _BaseDataLoaderIter.__next__
    monkeypatch.setenv("WORLD_SIZE", str(WORLD))
    monkeypatch.setattr(hooks, "_timed_fetch", lambda fetch, iterator: fetch(iterator))
    monkeypatch.setattr(_BaseDataLoaderIter, "__next__", lambda iterator: hooks.fetch(original, iterator))
    return script


def distributed(kind=DistributedSampler, **options):
    sampler = kind(DATA, **{"num_replicas": WORLD, "rank": RANK} | options)
    return DataLoader(DATA, BATCH, sampler=sampler), sampler


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DATA)


class OwnPart(DistributedSampler):
    def __iter__(self):
        return iter(random.sample(DATA[self.rank :: WORLD], self.num_samples))


class ShuffledFiles(DistributedSampler):
    def __iter__(self):
        files = random.Random(self.epoch).sample(list(itertools.batched(DATA, 20, strict=True)), 16)
        return itertools.chain(*files[self.rank :: WORLD])


class NeedsItsDataset(DistributedSampler):
    def __iter__(self):
        assert self.dataset is DATA
        return super().__iter__()


class KeepsState(DistributedSampler):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.order = list(DATA)

    def __iter__(self):
        random.shuffle(self.order)
        return iter(self.order[self.rank :: WORLD])


class SortedByLength(DistributedSampler):
    """It reshuffles only examples of equal length."""

    def __iter__(self):
        order = random.Random(self.epoch).sample(DATA, len(DATA))
        return iter(sorted(order, key=self.dataset.__getitem__)[self.rank :: WORLD])


class OwnBatches(BatchSampler):
    def __iter__(self):
        yield from super().__iter__()


@pytest.mark.parametrize("seed", [0, RANK])
def test_a_distributed_sampler_counts_from_its_first_epoch(script, seed):
    script.train_epochs(*distributed(seed=seed))
    script.assert_skips_from_the_second_pass()


@pytest.mark.integration
@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # after other tests of this process
def test_loader_processes_do_not_hide_the_epochs(script, persistent):
    _, sampler = distributed()
    options = {"num_workers": 1, "persistent_workers": persistent, "multiprocessing_context": "fork"}
    script.train_epochs(DataLoader(DATA, BATCH, sampler=sampler, **options), sampler, [0, 1, 1])
    assert script.passes == "-" + "+" * (2 * STEPS - 1) + "-" * STEPS


def test_skipping_stops_when_an_epoch_repeats_its_order_also_with_new_objects(script):
    for _ in range(2):
        script.train(DataLoader(list(DATA), BATCH, sampler=DistributedSampler(list(DATA), WORLD, RANK)))
    assert script.passes == "-" + "+" * (STEPS - 1) + "-" * STEPS
    assert mentions(*script.flaws, "repeats the order")


def test_skipping_resumes_with_a_new_order(script):
    script.train_epochs(*distributed(), [0, 0, 1])
    assert script.passes.endswith("-+++++")


def test_a_look_at_the_first_batch_is_no_epoch(script):
    loader, sampler = distributed()
    next(iter(loader))
    script.train_epochs(loader, sampler)
    script.assert_skips_from_the_second_pass()


def test_a_new_loop_in_every_step_is_not_skipped_and_gets_a_cause(script):
    loader = distributed()[0]
    script.train(next(iter(loader)) for _ in range(STEPS))
    script.assert_never_skips("loop over a DataLoader")


def test_stored_batches_are_not_skipped(script):
    script.train(itertools.islice(itertools.cycle(distributed()[0]), 2 * STEPS))
    assert script.passes.endswith("+-----")
    assert mentions(*script.flaws, "DataLoader")


@pytest.mark.parametrize(
    ("loader", "facts"),
    [
        (range(STEPS), ["does not fetch", "DataLoader"]),
        (DataLoader(Stream(), BATCH), ["stream", "Stream"]),
        (DataLoader(DATA, BATCH, shuffle=True), ["RandomSampler", "across the ranks"]),
        (distributed(shuffle=False)[0], ["DistributedSampler", "shuffle = False"]),
        (distributed(num_replicas=1, rank=0)[0], ["num_replicas = 1"]),
        (distributed(num_replicas=2)[0], ["num_replicas = 2"]),
        (distributed(OwnPart)[0], ["OwnPart", "across the ranks"]),
        (distributed(ShuffledFiles)[0], ["ShuffledFiles"]),
        (distributed(SortedByLength)[0], ["SortedByLength"]),
        (distributed(NeedsItsDataset)[0], ["NeedsItsDataset"]),
        (DataLoader(DATA, batch_sampler=OwnBatches(distributed()[1], BATCH, False)), ["OwnBatches"]),
    ],
)
def test_other_data_is_skipped_only_after_a_declaration(script, loader, facts):
    script.train(loader)
    script.assert_never_skips(*facts)
    script.data.is_trusted = True
    script.train(loader)
    assert script.passes.endswith("-" + "+" * (script.iteration // 2))


@pytest.mark.parametrize("lengths", [DATA, torch.tensor(DATA) % 7])
def test_the_manuals_sampler_for_similar_lengths_counts(script, lengths):
    page = (ROOT / "docs/advanced/samplers.md").read_text(encoding="utf-8")
    names = {"random": random, "DistributedSampler": DistributedSampler}
    exec(re.search(r"class SimilarLengthSampler[^`]*", page)[0], names)
    sampler = names["SimilarLengthSampler"](lengths, BATCH, num_replicas=WORLD, rank=RANK)
    script.train_epochs(DataLoader(DATA, batch_sampler=sampler), sampler)
    script.assert_skips_from_the_second_pass()


@pytest.mark.parametrize("kind", [list, torch.tensor])
def test_a_subclass_is_tried_with_its_real_lengths(script, kind):
    sampler = SortedByLength(kind([index % 3 for index in DATA]), WORLD, RANK)
    script.train(DataLoader(DATA, BATCH, sampler=sampler))
    script.assert_skips_from_the_second_pass()


def test_the_trial_of_a_subclass_leaves_its_order_as_it_is(script):
    random.seed(0)
    expected = list(distributed(KeepsState)[1])
    random.seed(0)
    read = []
    for batch in distributed(KeepsState)[0]:
        read += batch.tolist()
        script.step()
    assert read == expected
    script.assert_skips_from_the_second_pass()


@pytest.mark.integration
def test_the_trial_of_a_subclass_calls_no_collective(script, monkeypatch):
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # the process group replaces it
    epochs = []

    class Communicates(DistributedSampler):
        def __iter__(self):
            torch.distributed.broadcast(torch.ones(1), 0)
            epochs.append(self.epoch)
            return super().__iter__()

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        script.train(distributed(Communicates, num_replicas=1, rank=0)[0])
    finally:
        torch.distributed.destroy_process_group()
    assert epochs == [0]


@pytest.mark.parametrize("hold", [lambda part: part, lambda part: [part], lambda part: {"text": part}])
def test_the_trial_of_a_subclass_copies_none_of_its_datasets(script, hold):
    class Huge(TensorDataset):
        def __deepcopy__(self, memo):
            raise MemoryError

    loader, sampler = distributed(KeepsState)
    sampler.parts = hold(Huge(torch.zeros(1)))
    script.train(loader)
    script.assert_skips_from_the_second_pass()


def test_an_observed_job_tries_no_sampler(script):
    script.data.may_try_samplers = False
    script.train(distributed(KeepsState)[0])
    script.assert_never_skips("KeepsState")


@pytest.mark.parametrize("has_gradients", [False, True])
def test_a_shuffled_validation_loader_allows_no_skip(script, has_gradients):
    validation = distributed()[0]
    batches = iter(validation)
    for _ in range(4):
        with torch.set_grad_enabled(has_gradients):
            list(validation)
            next(batches)
        script.train(range(5 if has_gradients else 1))
    assert "+" not in script.passes


@pytest.mark.parametrize("has_gradients", [False, True])
def test_an_unshuffled_validation_loader_prevents_no_skip(script, has_gradients):
    for _ in distributed()[0]:
        with torch.set_grad_enabled(has_gradients):
            list(DataLoader(DATA, 100))
        script.step()
    script.assert_skips_from_the_second_pass()


def test_every_loader_that_feeds_a_pass_must_shuffle(script):
    script.train(zip(distributed(shuffle=False)[0], distributed()[0], strict=True))
    script.assert_never_skips("shuffle = False")


def test_two_loaders_with_one_seed_do_not_repeat_each_other(script):
    script.train(zip(distributed()[0], distributed()[0], strict=True))
    script.assert_skips_from_the_second_pass()


def test_a_thread_may_fetch_far_ahead(script):
    batches = iter(distributed()[0])
    with ThreadPoolExecutor(1) as pool:
        for count in (8, 2, *[0] * (STEPS - 2)):
            pool.submit(list, itertools.islice(batches, count)).result()
            script.step()
    script.assert_skips_from_the_second_pass()


def accelerated(loader, **options):
    module = pytest.importorskip("accelerate.data_loader")
    return module.prepare_data_loader(loader, num_processes=WORLD, process_index=RANK, **options)


@pytest.mark.parametrize("options", [{}, {"use_seedable_sampler": True}, {"split_batches": True}])
def test_accelerates_loader_counts_also_after_a_resume(script, options):
    loader = accelerated(DataLoader(DATA, BATCH, shuffle=True), **options)
    script.train(pytest.importorskip("accelerate").skip_first_batches(loader, 2))
    script.train_epochs(loader, loader, [1, 2])
    script.assert_skips_from_the_second_pass()


@pytest.mark.parametrize("is_seedable", [False, True])
def test_accelerates_loader_may_repeat_its_order(script, is_seedable):
    for _ in range(2):
        torch.manual_seed(0)
        script.train(accelerated(DataLoader(DATA, BATCH, shuffle=True), use_seedable_sampler=is_seedable))
    assert script.passes.endswith("+" + "-" * STEPS)


def test_accelerates_loader_must_shuffle(script):
    script.train(accelerated(DataLoader(DATA, BATCH)))
    script.assert_never_skips("SequentialSampler")


def test_lightnings_wrapper_counts(script):
    module = pytest.importorskip("lightning.fabric.utilities.distributed")
    script.train_epochs(*distributed(module.DistributedSamplerWrapper))
    script.assert_skips_from_the_second_pass()


@pytest.mark.parametrize(
    ("other", "trains", "is_refused"),
    [
        ({}, True, True),
        ({}, False, False),
        ({"rank": 0}, True, False),
        ({"seed": 3}, True, False),
        ({"num_replicas": 2}, True, False),
    ],
    ids=["the same part", "for evaluation", "another part", "another seed", "divided within a node"],
)
def test_only_ranks_that_train_on_the_same_part_are_refused(script, monkeypatch, other, trains, is_refused):
    store = torch.distributed.HashStore()
    refusals = []
    for rank, options in ((1, other | {"rank": RANK, "seed": 0}), (3, other)):
        c10d = SimpleNamespace(_get_default_store=lambda: store)
        group = SimpleNamespace(is_initialized=lambda: True, get_rank=rank.__int__, distributed_c10d=c10d)
        monkeypatch.setattr(training_data, "dist", group)
        script.data.__init__(script)
        script.data.on_same_part = refusals.append
        loader = distributed(**options)[0]
        script.train(loader if trains else list(loader))
    assert [mentions(fact, "ranks 1 and 3", "the rank 1") for fact in refusals] == [True] * is_refused
