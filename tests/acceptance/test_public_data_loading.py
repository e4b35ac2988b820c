"""Data loaded as in public training scripts stays right through a stop, a resume and a lost worker."""

from collections import Counter
from importlib.util import find_spec

import pytest

from backupsync.report.trace_history import History

from .programs import public_data
from .programs.public_data import CORRUPT, EXAMPLES, KINDS, STOP_AT, number_of

pytestmark = pytest.mark.frameworks

BATCH = 8
EPOCHS = 3
ITERATIONS = 45
TRAINED = 2 * BATCH * ITERATIONS


def needs(library, kind):
    missing = pytest.mark.skipif(find_spec(library) is None, reason=f"{library} is not installed")
    return pytest.param(kind, marks=missing)


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    pytest.importorskip("PIL", reason="Pillow is not installed")
    folder = tmp_path_factory.mktemp("public") / "data"
    public_data.write_data(folder)
    return folder


@pytest.fixture
def train(jobs, data, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")

    def run(kind, *, epochs=None, iterations=None) -> list[list[int]]:
        job = jobs("public")
        args = {"kind": kind, "data": str(data), "directory": str(job.directory)}
        job.write(
            program={"entrypoint": "public_data:Train", "args": args},
            aggregation={"workers": 2, "backupWorkers": 1, "belowQuorum": {}},
            training={"batchSize": BATCH, "epochs": epochs, "iterations": iterations},
            checkpoint={"everyIterations": None},
        )
        job.start().wait_for_iteration(STOP_AT)
        assert job.stop() == 130, job.explain()
        (job.directory / "stopped").touch()
        assert job.run(resume=True) == 0, job.explain()
        assert (job.directory / "killed").exists()
        return trained_batches(job)

    return run


def trained_batches(job) -> list[list[int]]:
    computed = {}
    for log in sorted(job.directory.glob("computed-*.log"), key=lambda log: log.stat().st_mtime):
        for line in log.read_text().splitlines():
            iteration, ticket, *numbers = map(int, line.split())
            computed[iteration, ticket] = numbers
    return [
        computed[one.iteration, ticket]
        for one in History.read(job.trace).gradients
        if one.outcome == "accepted"
        for ticket, _ in one.batches or [(one.ticket, ())]
    ]


def counted(batches) -> Counter:
    return Counter(number for batch in batches for number in batch)


@pytest.mark.parametrize(
    "kind",
    [
        needs("datasets", "packed"),
        needs("datasets", "sharded packed"),
        needs("webdataset", "tars split by node"),
        needs("webdataset", "sharded tars"),
        "shuffled lines",
        "chained",
    ],
)
def test_every_example_is_trained_on_once_in_each_epoch(train, kind):
    assert counted(train(kind, epochs=EPOCHS)) == dict.fromkeys(range(EXAMPLES), EPOCHS)


@pytest.mark.parametrize(
    "kind", ["constant length", needs("datasets", "interleaved"), "counts its epochs", "concatenated"]
)
def test_the_examples_are_those_of_a_plain_loop(train, data, kind):
    dataset = KINDS[kind](data)
    plain = Counter()
    for epoch in range(EPOCHS):
        if hasattr(dataset, "set_epoch"):
            dataset.set_epoch(epoch)
        plain.update(map(number_of, dataset))
    assert counted(train(kind, epochs=EPOCHS)) == plain


@pytest.mark.parametrize("kind", [needs("torchvision", "image folder")])
def test_a_corrupt_picture_costs_only_itself(train, kind):
    assert counted(train(kind, epochs=EPOCHS)) == dict.fromkeys(set(range(EXAMPLES)) - {CORRUPT}, EPOCHS)


def test_an_endless_stream_continues_where_it_was(train):
    trained = counted(train("token files", iterations=ITERATIONS))
    plain = Counter(number % EXAMPLES for number in range(TRAINED))
    assert trained.total() == TRAINED
    assert (plain - trained).total() <= 3 * BATCH  # each worker may have had a mini-batch at the end


@pytest.mark.parametrize(
    ("kind", "length"),
    [
        ("random windows", {"iterations": ITERATIONS}),
        ("random windows with a length", {"epochs": EPOCHS}),
        pytest.param("resampled tars", {"epochs": EPOCHS}, marks=needs("webdataset", "").marks),
        ("replay buffer", {"iterations": ITERATIONS}),
        ("replay buffer", {"epochs": EPOCHS}),
    ],
)
def test_data_that_samples_never_repeats_a_mini_batch(train, kind, length):
    batches = train(kind, **length)
    assert counted(batches).total() == TRAINED
    assert len(set(map(tuple, batches))) == len(batches)
