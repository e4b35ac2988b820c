"""A generator that a program keeps starts equal in all workers, and then follows the mini-batch."""

import copy
import pickle
import random
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset

from backupsync_worker.data.batches import Batches
from backupsync_worker.data.loader_pool import _pack, _unpack
from backupsync_worker.data.readers import MapReader, Task
from backupsync_worker.tensors.generator_search import find_generators
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.references import MAX_OBJECTS, reachable
from backupsync_worker.tensors.seeding import fork_rng, seed_everything, seed_step

UNSEEDED = {
    "default_rng": np.random.default_rng,
    "RandomState": np.random.RandomState,
    "Philox": lambda: np.random.Generator(np.random.Philox()),
    "spawned": lambda: np.random.default_rng().spawn(2)[1],
    "SeedSequence": np.random.SeedSequence,
    "copied": lambda: copy.deepcopy(np.random.default_rng()),
    "Random": random.Random,
    "copied Random": lambda: copy.deepcopy(random.Random()),
    "torch": torch.Generator,
}
SEEDED = {
    "default_rng": lambda: np.random.default_rng(2**127),
    "RandomState": lambda: np.random.RandomState(1),
    "Philox": lambda: np.random.Generator(np.random.Philox(1)),
    "SeedSequence": lambda: np.random.SeedSequence(1),
    "Random": lambda: random.Random(1),
    "copied Random": lambda: copy.deepcopy(random.Random(1)),
    "torch": lambda: torch.Generator().manual_seed(1),
}


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.randn((), dtype=torch.float64, generator=generator).item()
    if isinstance(generator, np.random.SeedSequence):
        return draw(np.random.default_rng(generator.spawn(1)[0]))
    return generator.gauss() if isinstance(generator, random.Random) else generator.normal()


class Noise:
    def __init__(self, generator):
        self.generator = generator

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return draw(self.generator)


class Shards(Noise, IterableDataset):
    def shard(self, rank, total):
        return self

    def __iter__(self):
        return (self[index] for index in range(12))


def start_worker():
    KEPT_GENERATORS.disable()
    KEPT_GENERATORS.enable()
    seed_everything(0, "init")


@pytest.fixture(autouse=True)
def worker():
    start_worker()
    yield
    KEPT_GENERATORS.disable()


def read(create_dataset, tickets, **settings):
    start_worker()
    batches = Batches(create_dataset(), 3, 0, **settings)
    return [value for ticket in tickets for value in batches.get(ticket)[0].data.flatten().tolist()]


def assert_follows_the_ticket(create_dataset):
    values = read(create_dataset, [0, 1])
    assert len(set(values)) == len(values)
    assert read(create_dataset, [0]) + read(create_dataset, [1]) == values


@pytest.mark.parametrize("kind", UNSEEDED)
class TestWithoutSeed:
    def test_draws_depend_on_the_ticket_and_not_on_the_worker(self, kind):
        assert_follows_the_ticket(lambda: Noise(UNSEEDED[kind]()))

    def test_a_split_is_the_same_in_all_workers(self, kind):
        first = draw(UNSEEDED[kind]())
        start_worker()
        assert draw(UNSEEDED[kind]()) == first

    def test_the_shards_of_a_stream_differ_after_their_first_example(self, kind):
        read_shard = partial(read, lambda: Shards(UNSEEDED[kind]()), [0, 1], total=2, reading="first")
        assert len({*read_shard(rank=0), *read_shard(rank=1)}) == 11

    def test_a_loader_process_draws_what_the_worker_draws(self, kind):
        reader = MapReader(Noise(UNSEEDED[kind]()), 0)
        KEPT_GENERATORS.collect(dataset=reader.dataset)
        packed = _pack(reader, None)
        expected = reader(Task(5, 0, (0, 1)))
        assert _pack(reader, None).payload == packed.payload
        unpacked, _ = _unpack(packed.payload)
        assert unpacked(Task(5, 0, (0, 1))) == expected

    def test_reading_data_does_not_change_the_draws_of_the_loss(self, kind):
        generator = UNSEEDED[kind]()
        KEPT_GENERATORS.collect(model=generator)
        seed_everything(0, "compute", 1)
        with fork_rng():
            expected = draw(generator)
            seed_everything(0, "data", 2)
        assert draw(generator) == expected
        assert b"backupsync" not in pickle.dumps(generator)


@pytest.mark.parametrize("kind", SEEDED)
class TestWithSeed:
    def test_draws_depend_on_the_ticket_and_not_on_the_worker(self, kind):
        assert_follows_the_ticket(lambda: Noise(SEEDED[kind]()))

    def test_a_loader_process_draws_what_the_worker_draws(self, kind):
        reader = MapReader(Noise(SEEDED[kind]()), 0)
        KEPT_GENERATORS.collect(dataset=reader.dataset)
        expected = reader(Task(5, 0, (0, 1)))
        draw(reader.dataset.generator)  # as an evaluation may
        unpacked, _ = _unpack(_pack(reader, None).payload)
        assert unpacked(Task(5, 0, (0, 1))) == expected

    def test_the_loss_follows_the_ticket_although_data_is_read_between_its_draws(self, kind):
        def draws(tickets, *, reads):
            start_worker()
            dataset = Noise(SEEDED[kind]())
            batches = Batches(dataset, 3, 0)
            for ticket in tickets:
                seed_step(0, "compute", ticket)
                yield draw(dataset.generator)
                if reads:
                    batches.get(ticket)
                yield draw(dataset.generator)

        values = list(draws([0, 1, 2], reads=False))
        assert len(set(values)) == 6
        assert list(draws([2], reads=True)) == values[4:]

    def test_one_that_the_first_loss_creates_follows_the_ticket_from_the_second(self, kind):
        def last_draw(tickets):
            start_worker()
            program = Noise(None)
            KEPT_GENERATORS.collect(program=program, dataset=[])
            for ticket in tickets:
                seed_step(0, "compute", ticket)
                program.generator = program.generator or SEEDED[kind]()
                values = [draw(program.generator) for _ in range(ticket + 1)]
            return values[0]

        assert last_draw([0, 4]) == last_draw([1, 2, 4]) != last_draw([1, 3])

    def test_a_split_that_the_first_read_makes_is_that_of_a_plain_loop(self, kind):
        class LazySplit(Noise):
            split = None

            def __getitem__(self, index):
                self.split = self.split or draw(self.generator)
                return np.array([self.split, draw(self.generator)])

        values = [read(lambda: LazySplit(SEEDED[kind]()), [ticket]) for ticket in (0, 1)]
        assert {*values[0][::2], *values[1][::2]} == {draw(SEEDED[kind]())}
        assert len({*values[0][1::2], *values[1][1::2]}) == 6

    def test_two_with_one_seed_stay_in_step(self, kind):
        class Paired(Noise):
            def __getitem__(self, index):
                return np.array([draw(generator) for generator in self.generator])

        values = read(lambda: Paired([SEEDED[kind](), SEEDED[kind]()]), [0, 1])
        assert values[::2] == values[1::2]

    def test_an_evaluation_continues_from_the_seed(self, kind):
        generator = SEEDED[kind]()
        plain = SEEDED[kind]()
        KEPT_GENERATORS.collect(program=generator, dataset=[])
        for ticket in range(2):
            seed_step(0, "compute", ticket)
            draw(generator)
            with fork_rng():
                seed_everything(0, "evaluate", ticket)
                assert draw(generator) == draw(plain)

    def test_a_stream_has_the_order_of_a_plain_loop_although_the_loss_shares_its_generator(self, kind):
        generator = SEEDED[kind]()

        class Stream(IterableDataset):
            def __iter__(self):
                return (draw(generator) for _ in range(12))

        batches = Batches(Stream(), 3, 0)
        values = []
        for ticket in range(4):
            seed_step(0, "compute", ticket)
            draw(generator)
            values += batches.get(ticket)[0].data.tolist()
        plain = SEEDED[kind]()
        assert values == [draw(plain) for _ in range(12)]

    def test_data_shards_agree_on_it_unless_it_is_named_for_augmentation(self, kind):
        class Augmented(Shards):
            def __init__(self):
                self.transformer_rng = SEEDED[kind]()
                self.transform = Noise(SEEDED[kind]())

            def __getitem__(self, index):
                return np.array([draw(self.transformer_rng), self.transform[index]])

        first, second = (read(Augmented, [0, 1], total=2, rank=rank, reading="first") for rank in range(2))
        assert first[::2] == second[::2]
        assert len({*first[1::2], *second[1::2]}) == 11


def test_the_numbers_follow_from_the_generators_own_seed():
    assert read(lambda: Noise(random.Random(1)), [0]) != read(lambda: Noise(random.Random(2)), [0])


@pytest.mark.parametrize(
    ("create", "use"),
    [
        (SEEDED["torch"], lambda generator: generator.manual_seed(generator.initial_seed())),
        (SEEDED["Random"], lambda generator: generator.seed(3) or generator),
        (SEEDED["default_rng"], lambda generator: np.random.default_rng(generator.bit_generator.seed_seq)),
    ],
)
def test_one_that_starts_over_before_each_use_gives_fixed_noise(create, use):
    class Fixed(Noise):
        def __getitem__(self, index):
            return draw(use(self.generator))

    expected = draw(use(create()))
    dataset = Fixed(create())
    batches = Batches(dataset, 3, 0)
    for ticket in range(2):
        seed_step(0, "compute", ticket)
        assert {*batches.get(ticket)[0].data.tolist(), dataset[0]} == {expected}


def test_what_a_seeded_generator_spawns_follows_the_ticket():
    class Spawning(Noise):
        def __getitem__(self, index):
            return draw(self.generator.spawn(1)[0])

    assert_follows_the_ticket(lambda: Spawning(np.random.default_rng(1)))


def test_a_generator_that_replaces_another_for_a_new_epoch_follows_the_ticket():
    dataset = Noise(np.random.default_rng(0))
    batches = Batches(dataset, 3, 0)
    values = set()
    for ticket in range(4):
        dataset.generator = np.random.default_rng(1)
        values.update(batches.get(ticket)[0].data.tolist())
    assert len(values) == 12


def test_a_script_that_reads_its_own_data_keeps_its_generator_but_not_that_of_its_model():
    model = Noise(random.Random(1))
    script = Noise(random.Random(2))
    KEPT_GENERATORS.collect(model=model, script=script)
    seed_step(0, "compute", 0)
    assert draw(model.generator) != draw(random.Random(1))
    assert draw(script.generator) == draw(random.Random(2))


def test_a_script_that_names_its_dataset_in_its_first_step_follows_the_ticket_from_then_on():
    script = Noise(random.Random(2))
    KEPT_GENERATORS.collect(script=script)
    seed_step(0, "compute", 0)
    Batches([0], 1, 0)
    first = draw(script.generator)
    seed_step(0, "compute", 0)
    assert draw(script.generator) == first


def test_a_step_leaves_a_generator_alone_from_which_a_thread_of_the_stream_may_draw():
    generator = random.Random(1)
    with ThreadPoolExecutor(1) as threads:

        class Prefetching(IterableDataset):
            def __iter__(self):
                return (threads.submit(generator.random).result() for _ in range(12))

        Batches(Prefetching(), 3, 0).get(0)
    state = generator.getstate()
    seed_step(0, "compute", 1)
    assert generator.getstate() == state


def test_a_collate_that_creates_its_generator_changes_its_examples_only_once():
    class Collate:
        generator = None

        def __call__(self, examples):
            self.generator = self.generator or random.Random(1)
            return torch.tensor([example.pop("x") + self.generator.random() for example in examples])

    def values(tickets):
        return read(lambda: [{"x": 0.0} for _ in range(12)], tickets, collate=Collate())

    assert values([0]) + values([1]) == values([0, 1])


def test_a_seed_that_a_stream_sets_lasts_for_the_pass():
    class Seeding(Shards):
        def __iter__(self):
            self.generator.manual_seed(1)
            return super().__iter__()

    plain = list(Seeding(torch.Generator()))
    assert read(lambda: Seeding(torch.Generator()), range(4), reading="first") == plain


def test_shards_that_divide_a_shuffled_order_have_each_example_once_in_every_pass():
    class Shuffled(Shards):
        def shard(self, rank, total):
            self.part = slice(rank, None, total)
            return self

        def __iter__(self):
            yield from self.generator.permutation(12)[self.part]

    read_shard = partial(read, lambda: Shuffled(np.random.default_rng()), range(4), total=2, reading="first")
    first, second = (read_shard(rank=rank, passes=2) for rank in range(2))
    assert sorted(first[:6] + second[:6]) == sorted(first[6:] + second[6:]) == list(range(12))
    assert first[:6] != first[6:]


def test_transforms_that_get_their_seeds_as_in_monai_follow_the_ticket():
    class Compose(Noise):
        def __init__(self):
            self.R = np.random.RandomState()
            self.parts = [SimpleNamespace(R=np.random.RandomState(self.R.randint(2**32))) for _ in range(2)]

        def __getitem__(self, index):
            return np.array([draw(part.R) for part in self.parts])

    assert_follows_the_ticket(Compose)


def test_a_pickled_global_generator_follows_the_ticket():
    payload = _pack(MapReader(Noise(np.random.mtrand._rand), 0), None).payload
    assert _unpack(payload)[0](Task(0, 0, (0,))) != _unpack(payload)[0](Task(1, 0, (0,)))


def test_temporary_files_keep_different_names():
    first = next(tempfile._RandomNameSequence())
    start_worker()
    assert next(tempfile._RandomNameSequence()) != first


class Slotted:
    __slots__ = ("empty", "generator")

    def __init__(self, generator):
        self.generator = generator


@pytest.mark.parametrize(
    "keep",
    [
        Slotted,
        lambda rng: {"a": [(rng,)]},
        lambda rng: lambda: rng,
        lambda rng: lambda default=rng: default,
        lambda rng: partial(draw, rng),
        lambda rng: rng.normal,
        lambda rng: type("Child", (type("Base", (), {"R": rng}),), {})(),
    ],
)
def test_a_generator_is_found_wherever_it_is_kept(keep):
    generator = np.random.default_rng()
    assert generator in [found.generator for found in find_generators({"root": keep(generator)})]


def test_a_long_list_is_searched_only_at_its_start():
    examples = [None] * 999 + [torch.Generator(), torch.Generator()]
    assert [found.path for found in find_generators({"examples": examples})] == ["examples.999"]


def test_nested_data_neither_prolongs_the_search_nor_hides_a_deeper_generator():
    documents = [[{} for _ in range(500)] for _ in range(200)]
    transforms = [SimpleNamespace(parts=[SimpleNamespace(rng=torch.Generator())])]
    paths = [found.path for found in reachable({"documents": documents, "transforms": transforms})]
    assert "transforms.0.parts.0.rng" in paths
    assert len(paths) < 1.02 * MAX_OBJECTS
