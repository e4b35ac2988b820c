"""A script's own DataLoader fails the job if workers surely train on the same data, and only then."""

import itertools
import random
import sys
import threading
from functools import partial

import msgspec
import pytest
import torch
from message_facts import mentions
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from backupsync.protocol.wire.messages import MAX_OWN_EXAMPLES, OwnBatches, OwnExamples
from backupsync.spec import parse_manifest
from backupsync_aggregator.handlers.own_loaders import SameBatches, SharedExamples
from backupsync_worker.checks import validation_loader
from backupsync_worker.checks.batch_hashes import example_hashes, field_hashes, fields_of
from backupsync_worker.checks.dataloader_seeding_and_checks import DataLoaderCheck, observe
from backupsync_worker.checks.dataset_digest import dataset_digest

LENGTH = 250
WORKERS = 4
BATCH = 8
LABELS = torch.arange(LENGTH) % 10
RANK = 0
MODEL = torch.nn.Identity()


def seeded(seed):
    return torch.Generator().manual_seed(seed)


def permutation(seed, length=LENGTH):
    return torch.randperm(length, generator=seeded(seed)).tolist()


def pictures(seed=0, length=LENGTH):
    return TensorDataset(torch.randn(length, 3, generator=seeded(seed)), torch.arange(length) % 10)


DATA = pictures()
TEXTS = [torch.randint(1, 99, (4 + n % 5,), generator=seeded(n)) for n in range(LENGTH)]


class Augmented:
    def __init__(self, data):
        self.data = data
        self.augment = lambda picture: picture + torch.randn(3)

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        picture, label = self.data[index]
        return self.augment(picture), label


class Sampling(Augmented):
    def __getitem__(self, _):
        return self.data[random.randrange(LENGTH)]


class OfGlobalRank(Augmented):
    def __getitem__(self, index):
        return self.data[index][0] + RANK, LABELS[index]


class Locked(Augmented):
    def __init__(self, data):
        super().__init__(data)
        self.augment = lambda picture: picture
        self.lock = threading.Lock()


class Buckets:
    """A batch sampler without a length."""

    def __iter__(self):
        yield from torch.randperm(LENGTH).split(BATCH)


class Endless:
    """Gives each rank its part of one shuffled epoch after another."""

    def __init__(self, rank, length=LENGTH):
        self.rank = rank
        self.length = length

    def __iter__(self):
        orders = (permutation(epoch, self.length) for epoch in itertools.count())
        return itertools.islice(itertools.chain.from_iterable(orders), self.rank, None, WORKERS)


class WholeBatches(DistributedSampler):
    """Pads each rank's part to whole mini-batches with the examples of another rank."""

    def __iter__(self):
        padded = [*range(200), *range(24)]
        return iter(padded[self.rank * 56 : (self.rank + 1) * 56])


class Job:
    """Runs each worker's checks in turn, and passes their messages to those of the aggregator."""

    def __init__(self, end="epochs: 1", workers=WORKERS, backups=0, attached=None):
        self.attached = attached
        self.spec = parse_manifest(
            "apiVersion: backupsync.dev/v1alpha1\nkind: BackupSyncJob\nmetadata: {name: own}\n"
            "spec:\n  program: {script: a.py}\n"
            f"  aggregation: {{workers: {workers}, backupWorkers: {backups}}}\n"
            f"  training: {{{end}, batchSize: {BATCH}, optimizer: {{name: SGD, lr: 1}}}}"
        ).spec
        self.comparisons = {OwnBatches: SameBatches(), OwnExamples: SharedExamples()}
        self.found = {}
        self.examples = 0

    def run(self, script, steps=24, first_iteration=0):
        for rank in range(self.spec.aggregation.total):
            self.run_worker(script, rank, steps, first_iteration)
        return self.found

    def run_worker(self, script, rank, steps=24, first_iteration=0):
        torch.manual_seed(100 + rank)
        random.seed(rank)
        check = DataLoaderCheck(self.spec, 0, self._notice, partial(self._receive, rank))
        check.validation.model = MODEL
        check.attached_dataset = self.attached
        batches = script(Worker(rank, self.spec, check))
        for step, batch in zip(range(steps), batches, strict=False):
            loss = next(fields_of(batch)).float().sum()
            check.pushed(first_iteration + step, loss, handed_out=False)

    def _notice(self, reason, fact, remedy):
        self.found.setdefault(reason, f"{fact}; {remedy}")

    def _receive(self, rank, message):
        message = msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))
        self.examples += len(getattr(message, "indices", ()))
        if remark := self.comparisons[type(message)].add(rank, message):
            self._notice(remark.reason, remark.fact, remark.remedy)


class Worker:
    def __init__(self, rank, spec, check):
        self._rank = rank
        self._spec = spec
        self._check = check

    @property
    def rank(self):
        self._check.knows_rank = True
        return self._rank

    def begin(self, loader):
        return observe(loader, self._spec, lambda: self._check)

    def epochs(self, data=DATA, batch_size=BATCH, first=0, **options):
        loader = DataLoader(data, batch_size, **options)
        for epoch in itertools.count(first):
            if hasattr(loader.sampler, "set_epoch"):
                loader.sampler.set_epoch(epoch)
            yield from self.begin(loader)


def distributed(worker, data=DATA, first=0, **options):
    return worker.epochs(data, first=first, sampler=DistributedSampler(data, WORKERS, worker.rank, **options))


def new_pass_in_each_step(worker):
    loader = DataLoader(DATA, BATCH, shuffle=True)
    while True:
        yield next(worker.begin(loader))


def after_a_look(worker, **options):
    loader = DataLoader(DATA, BATCH, shuffle=True, **options)
    next(worker.begin(loader))
    return worker.begin(loader)


def sliced(worker):
    rank = worker.rank
    common = worker.epochs(DATA, BATCH * WORKERS, shuffle=True, generator=seeded(0))
    return (inputs[rank::WORKERS] for inputs, _ in common)


def looked_up(worker):
    own = pictures(worker.rank)
    return (own[positions] for positions in worker.epochs(range(LENGTH), shuffle=True, generator=seeded(0)))


def of_global_rank(worker):
    sys.modules[__name__].RANK = worker.rank
    return worker.epochs(OfGlobalRank(DATA), shuffle=True)


def evaluating(worker, batches):
    validation = worker.epochs(pictures(9))
    for step, batch in enumerate(batches):
        if step % 3 == 0:
            next(validation)
        yield batch


def validating_in_each_step(worker, batch_size=BATCH):
    for inputs, _ in worker.epochs(batch_size=batch_size):
        with torch.no_grad():
            MODEL(inputs)
        yield MODEL(torch.randn(BATCH, 3))


def validating_twice_in_each_step(worker, *, loaders):
    first = worker.epochs()
    second = first if loaders == 1 else worker.epochs(pictures(9))
    while True:
        for inputs, _ in (next(first), next(second)):
            with torch.no_grad():
                MODEL(inputs)
        yield MODEL(torch.randn(BATCH, 3))


def labelling_first(worker, seed=0):
    for inputs, _ in worker.epochs(shuffle=True, generator=seeded(seed)):
        with torch.no_grad():
            MODEL(inputs)
        yield MODEL(inputs)


def with_teacher(worker):
    teacher = torch.nn.Identity()
    for inputs, _ in worker.epochs(shuffle=True):
        with torch.no_grad():
            teacher(inputs)
        yield MODEL(inputs)


def padded(texts):
    return pad_sequence(texts, batch_first=True)


SHARING = {
    "shuffled": lambda w: w.epochs(shuffle=True),
    "seeded": lambda w: w.epochs(shuffle=True, generator=seeded(0)),
    "seeded by rank": lambda w: w.epochs(shuffle=True, generator=seeded(w.rank)),
    "in order": lambda w: w.epochs(),
    "weighted": lambda w: w.epochs(sampler=WeightedRandomSampler(LABELS + 1.0, LENGTH)),
    "SubsetRandomSampler": lambda w: w.epochs(sampler=SubsetRandomSampler(range(200))),
    "batch sampler": lambda w: w.epochs(batch_size=1, batch_sampler=Buckets()),
    "too few replicas": lambda w: w.epochs(sampler=DistributedSampler(DATA, 2, w.rank % 2)),
    "a sampler's seed by rank": lambda w: distributed(w, seed=w.rank),
    "a split by rank": lambda w: w.epochs(Subset(DATA, permutation(w.rank)[:62])),
    "augmented": lambda w: w.epochs(Augmented(DATA), shuffle=True),
    "not picklable": lambda w: w.epochs(Locked(DATA), shuffle=True),
    "padded": lambda w: w.epochs(TEXTS, shuffle=True, collate_fn=padded),
    "not batched": lambda w: w.epochs(batch_size=None, shuffle=True),
    "a new pass in each step": new_pass_in_each_step,
    "after a look at one batch": after_a_look,
    "with a teacher": with_teacher,
}
CORRECT = {
    "DistributedSampler": distributed,
    "augmented": lambda w: distributed(w, Augmented(DATA)),
    "repeated on purpose": lambda w: distributed(w, Subset(DATA, [*range(60)] * 4)),
    "duplicates": lambda w: distributed(w, [DATA[n % 12] for n in range(LENGTH)]),
    "padded to whole batches": lambda w: w.epochs(sampler=WholeBatches(DATA, WORKERS, w.rank)),
    "an endless sampler": lambda w: w.epochs(sampler=Endless(w.rank)),
    "an endless sampler of a part": lambda w: w.epochs(sampler=Endless(w.rank, 100)),
    "Subset by rank": lambda w: w.epochs(Subset(DATA, range(w.rank, LENGTH, WORKERS)), shuffle=True),
    "files by rank": lambda w: w.epochs(pictures(w.rank)),
    "augmented files by rank": lambda w: w.epochs(Augmented(pictures(w.rank)), shuffle=True),
    "a dataset that reads a global rank": of_global_rank,
    "positions in the files of a rank": looked_up,
    "islice": lambda w: itertools.islice(w.epochs(shuffle=True, generator=seeded(0)), w.rank, None, WORKERS),
    "a common batch sliced by rank": sliced,
    "sampling at random": lambda w: w.epochs(Sampling(DATA), shuffle=True),
    "an evaluation loader": lambda w: evaluating(w, distributed(w)),
    "only an evaluation loader": lambda w: evaluating(w, torch.randn(80, 3)),
    "validation in each step": validating_in_each_step,
    "validation in each step with other batches": lambda w: validating_in_each_step(w, 4 * BATCH),
    "two validation batches in each step": partial(validating_twice_in_each_step, loaders=1),
    "two validation loaders in each step": partial(validating_twice_in_each_step, loaders=2),
}


@pytest.mark.parametrize("name", SHARING)
def test_loaders_that_draw_from_the_same_examples_fail_a_job_that_counts_them(name):
    found = Job().run(SHARING[name], steps=64 if name == "not batched" else 8)
    assert mentions(found["WrongData"], "session.batch", "session.rank", "training.iterations")


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # after other tests of this process
def test_the_indices_of_persistent_loader_processes_are_known_in_a_later_pass():
    script = partial(after_a_look, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    assert "WrongData" in Job(workers=2).run(script)


@pytest.mark.parametrize("end", ["epochs: 3", "iterations: 80"])
@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_script_is_not_refused(name, end):
    assert "WrongData" not in Job(end, workers=3, backups=1).run(CORRECT[name], steps=80)


@pytest.fixture(autouse=True)
def not_compiled(monkeypatch):
    """An earlier test of this process may have compiled."""
    monkeypatch.setattr(validation_loader, "has_compiled", lambda: False)


@pytest.fixture
def compiled(monkeypatch):
    monkeypatch.setattr(validation_loader, "has_compiled", lambda: True)


@pytest.mark.usefixtures("compiled")
@pytest.mark.parametrize("end", ["epochs: 3", "iterations: 80"])
@pytest.mark.parametrize("name", [name for name in CORRECT if "validation" in name])
def test_a_compiled_script_that_validates_in_each_step_is_not_refused(name, end):
    assert "WrongData" not in Job(end, attached=pictures(5)).run(CORRECT[name])


@pytest.mark.usefixtures("compiled")
@pytest.mark.parametrize(
    ("attached", "name", "reason"),
    [
        pytest.param(DATA, "with a teacher", "WrongData", id="attached"),
        pytest.param(None, "shuffled", "WrongData", id="gradients stay on"),
        pytest.param(None, "with a teacher", "SameMiniBatches", id="gradients are turned off"),
    ],
)
def test_a_compiled_script_fails_only_if_it_surely_trains_on_its_loader(attached, name, reason):
    found = Job("examples: 999", attached=attached).run(SHARING[name])
    assert ("WrongData" in found) is (reason == "WrongData")
    assert mentions(found[reason], "session.batch", "torch.no_grad()")


def test_a_script_that_labels_shared_examples_first_is_warned():
    assert list(Job().run(lambda worker: labelling_first(worker, worker.rank))) == ["SameMiniBatches"]


def test_a_distributed_sampler_causes_no_warning_either():
    assert Job().run(distributed) == {}


def test_a_dataset_whose_examples_cannot_be_compared_causes_a_warning():
    assert list(Job().run(CORRECT["sampling at random"])) == ["SameMiniBatches"]


def test_a_job_with_one_worker_or_with_iterations_may_shuffle_everything():
    assert Job(workers=1).run(SHARING["shuffled"]) == {}
    assert Job("iterations: 24").run(SHARING["shuffled"]) == {}


def test_the_fault_is_found_in_a_job_with_examples_and_after_a_resume():
    assert "WrongData" in Job("examples: 999").run(SHARING["a sampler's seed by rank"], first_iteration=40)


def test_workers_in_different_epochs_are_not_compared():
    def reshuffled(epoch, worker):
        order = torch.randperm(LENGTH, generator=seeded(epoch))
        return worker.epochs(Subset(DATA, order[worker.rank :: WORKERS]))

    job = Job()
    job.run(partial(reshuffled, 0))
    job.run_worker(partial(reshuffled, 5), rank=1, first_iteration=40)
    assert job.found == {}
    assert Job().run(lambda worker: distributed(worker, first=worker.rank)) == {}


def test_the_reported_examples_are_limited():
    job = Job(workers=1000)
    job.run_worker(lambda worker: worker.epochs(range(10**7)), rank=0, steps=40)
    assert job.examples == MAX_OWN_EXAMPLES // 1000


@pytest.mark.parametrize(("steps", "fails"), [(3, False), (4, True)])
def test_four_equal_mini_batches_fail_any_job(steps, fails):
    assert ("WrongData" in Job("iterations: 9").run(SHARING["seeded"], steps)) is fails


def test_equal_mini_batches_fail_a_script_that_labels_them_first_if_the_losses_are_equal_too():
    assert mentions(Job("iterations: 9").run(labelling_first)["WrongData"], "the same mini-batches")


@pytest.mark.parametrize("script", [with_teacher, SHARING["shuffled"]])
def test_no_hook_outlasts_the_watched_step(script):
    Job().run(script, steps=2)
    assert not torch.nn.modules.module._global_forward_pre_hooks


def test_equal_mini_batches_fail_a_script_that_knows_its_rank_if_the_losses_are_equal_too():
    found = Job("iterations: 9").run(lambda w: w.epochs(sampler=DistributedSampler(DATA, 1, w.rank * 0)))
    assert mentions(found["WrongData"], "workers 0 and 1", "the same mini-batches")


@pytest.mark.parametrize(
    "script",
    [
        lambda w: w.epochs(Augmented(DATA), shuffle=True, generator=seeded(0)),
        lambda w: w.epochs(range(LENGTH), collate_fn=lambda batch: (torch.tensor(batch), object())),
    ],
    ids=["only the labels", "beside an unknown object"],
)
def test_equal_fields_only_cause_a_warning(script):
    assert list(Job("iterations: 24").run(script)) == ["SameMiniBatches"]


def test_shuffles_of_a_tiny_dataset_that_begin_alike_are_not_refused():
    found = Job("iterations: 24", workers=12).run(lambda w: w.epochs(pictures(length=4), 1, shuffle=True))
    assert "WrongData" not in found


@pytest.mark.parametrize(
    ("end", "script", "reason"),
    [
        ("epochs: 1", lambda w: w.epochs(DATA, 16), "WrongData"),
        ("examples: 99", lambda w: w.epochs(pictures(w.rank), 4), "WrongData"),
        ("iterations: 9", lambda w: w.epochs(DATA, 16), "BatchSizeDiffers"),
        ("examples: 99", lambda w: w.epochs(DATA, 1), "BatchSizeDiffers"),
        ("epochs: 1", lambda w: itertools.islice(w.epochs(), 1, None, 2), "BatchSizeDiffers"),
        ("examples: 99", lambda w: w.epochs(DATA, 256), "BatchSizeDiffers"),
        ("epochs: 1", sliced, "BatchSizeDiffers"),
    ],
    ids=[
        "larger",
        "smaller",
        "iterations",
        "items may be batches",
        "several per push",
        "one batch",
        "sliced",
    ],
)
def test_another_batch_size_fails_a_job_that_counts_examples_if_it_is_sure(end, script, reason):
    found = Job(end, workers=1).run(script)
    assert list(found) == [reason]
    assert "set spec.training.batchSize to" in found[reason]


def test_an_unreadable_mini_batch_does_not_shift_the_later_indices():
    drawn = []
    check = type("Check", (), {"drew": lambda _, batch, indices: drawn.append((batch, indices))})
    loader = DataLoader(range(6), 2, collate_fn=lambda batch: batch if batch[0] != 2 else 1 / 0)
    batches = observe(loader, Job().spec, lambda: check)
    next(batches)
    with pytest.raises(ZeroDivisionError):
        next(batches)
    next(batches)
    assert drawn == [([0, 1], [0, 1]), ([4, 5], [4, 5])]


def test_any_mini_batch_can_be_hashed():
    ones = torch.ones(2, 3)
    known = [ones.T.bfloat16(), ones.bool(), ones.cfloat().conj(), ones[:, :0], ones[:0], ones[0, 0]]
    known += [ones.numpy()[::-1], ones[:, :1].expand(2, 5), ["a", "b"], 3, []]
    fields = list(fields_of({"known": known, "unknown": [ones.to_sparse(), object()], "absent": None}))
    assert [digest is not None for digest in field_hashes(fields)] == [True] * len(known) + [False] * 2
    for examples in (1, 2):
        hashes, is_complete = example_hashes(fields, examples)
        assert (len(hashes), is_complete) == (examples, False)


def test_the_digest_of_a_dataset_covers_its_large_arrays():
    digests = [dataset_digest(Augmented(pictures(seed, 200_000))) for seed in (0, 0, 1)]
    assert digests[0] == digests[1] != digests[2]
