"""With `training.frozenParameters: Local`, frozen weights never reach the aggregator or the job's files."""

import sys

import pytest
import torch
from message_facts import mentions
from real_jobs.local_job import TINY
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

from backupsync import load_model
from backupsync.errors import CheckpointError
from backupsync.trace import Gradient

PROGRAM = (
    TINY
    + """
class Adapter(Tiny):
    def __init__(self, base=1.0, unfreezes=False):
        super().__init__()
        self.base, self.unfreezes = base, unfreezes

    def model(self):
        base = torch.nn.Linear(4, 4).requires_grad_(False)
        base.load_state_dict({"weight": self.base * torch.eye(4), "bias": torch.ones(4)})
        return torch.nn.Sequential(base, torch.nn.Linear(4, 1))

    def loss(self, model, batch):
        model[0].bias.requires_grad_(self.unfreezes)
        return super().loss(model, batch)
"""
)


def write(job, mode="Local", args=None, start=None, **training):
    (job.directory / "adapter.py").write_text(PROGRAM)
    return job.write(
        program={"entrypoint": "adapter:Adapter", "args": args or {}},
        aggregation={"workers": 1},
        training={"frozenParameters": mode, "iterations": 10, **training},
        checkpoint={"path": str(job.directory / "out"), **({"from": {"path": str(start)}} if start else {})},
    )


def weights(job):
    return load_file(job.directory / "out" / "model.safetensors")


@pytest.fixture
def job(jobs):
    return jobs("adapter")


@pytest.fixture(scope="module")
def trained(module_jobs):
    jobs = {mode: write(module_jobs(mode.lower()), mode) for mode in ("Local", "Synchronized")}
    for job in jobs.values():
        assert job.run() == 0, job.explain()
    return jobs


def test_the_training_is_the_same_and_the_model_file_has_only_the_adapter(trained):
    local, synchronized = map(weights, trained.values())
    torch.testing.assert_close(local, {name: synchronized[name] for name in ("1.weight", "1.bias")})
    assert trained["Local"].report["final"] == trained["Synchronized"].report["final"]


@pytest.mark.integration
@pytest.mark.parametrize("source", ["Local", "Synchronized"])
def test_a_job_starts_from_the_checkpoint_of_either_kind(job, trained, source):
    frozen_in_place = {"name": "SGD", "lr": 1e-12}
    assert write(job, start=trained[source].directory / "out", optimizer=frozen_in_place).run() == 0, (
        job.explain()
    )
    torch.testing.assert_close(weights(job), weights(trained["Local"]))


WORDS = """
import os, pathlib, time, torch
from backupsync import Program


class Words(Program):
    def model(self):
        order = pathlib.Path(__file__).with_name("words.txt").read_text().split()
        if order == ["in-each-process"]:
            order = [*range(7), os.getpid()]
        table = (torch.tensor([float(word) for word in order])[:, None] * torch.arange(16) + 1).sin()
        return torch.nn.Sequential(torch.nn.Embedding.from_pretrained(table), torch.nn.Linear(16, 8))

    def dataset(self):
        return [index % 8 for index in range(512)]

    def loss(self, model, batch):
        time.sleep(0.01)  # keeps the trace of an endless job short
        return torch.nn.functional.cross_entropy(model(batch), batch)
"""
IN_ORDER = "0 1 2 3 4 5 6 7"


def write_words(job, words, iterations=30, **sections):
    (job.directory / "words.py").write_text(WORDS)
    (job.directory / "words.txt").write_text(words)
    optimizer = {"name": "AdamW", "lr": 0.1}
    return job.write(
        program={"entrypoint": "words:Words"},
        training={"frozenParameters": "Local", "iterations": iterations, "optimizer": optimizer},
        checkpoint={"path": str(job.directory / "out")},
        **{"aggregation": {"workers": 1}} | sections,
    )


@pytest.fixture
def accuracy(monkeypatch):
    def of(job):
        model = load_model(job.manifest, job.directory / "out" / "model.safetensors")
        return (model(torch.arange(8)).argmax(1) == torch.arange(8)).float().mean().item()

    monkeypatch.setattr(sys, "path", sys.path[:])
    yield of
    sys.modules.pop("words", None)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_table_in_another_order_is_refused_by_load_model_and_by_a_resume(job, accuracy, shards):
    aggregation = {"workers": 1, "shards": shards}
    assert write_words(job, IN_ORDER, aggregation=aggregation).run() == 0, job.explain()
    assert accuracy(job) == 1
    file = job.directory / "out" / "model.safetensors"
    good = file.read_bytes()

    write_words(job, IN_ORDER[::-1], 31, aggregation=aggregation)
    with pytest.raises(CheckpointError, match="other frozen parameters"):
        accuracy(job)
    assert job.run(resume=True) == 1, job.explain()
    assert mentions(failed_with(job)[1], "different frozen parameters", "same base model")
    assert file.read_bytes() == good

    assert write_words(job, IN_ORDER, 31, aggregation=aggregation).run(resume=True) == 0, job.explain()
    assert [line.iteration for line in job.updates()] == list(range(31))
    assert accuracy(job) == 1


def test_a_new_worker_with_a_table_in_another_order_joins_only_once_that_is_undone(job):
    write_words(
        job, IN_ORDER, 10**7, aggregation={"workers": 2, "belowQuorum": {"policy": "Redistribute"}}
    ).start()
    job.wait_for_iteration(1)
    (job.directory / "words.txt").write_text(IN_ORDER[::-1])
    job.kill(job.worker_pid(1))
    job.wait(lambda: job.status.refused_at is not None)
    assert mentions(job.status.remarks[0].message, "worker 1", "different frozen parameters")
    (job.directory / "words.txt").write_text(IN_ORDER)
    job.wait(lambda: job.status.refused_at is None)
    assert job.stop() == 130, job.explain()
    assert not [line for line in job.lines(Gradient) if (line.rank, line.attempt) == (1, 2)]


def test_the_processes_of_a_worker_must_load_the_same_table(job):
    write_words(job, "in-each-process", worker={"processes": 2}, runPolicy={"backoffLimit": 0})
    assert job.run() == 1
    assert mentions(failed_with(job)[1], "spec.worker.processes", "different frozen parameters", "same base")


def test_unfreezing_is_an_error_that_names_the_remedy(job):
    assert write(job, args={"unfreezes": True}).run() == 1
    assert "'0.bias': was unfrozen" in failed_with(job)[1]
    assert "set frozenParameters to Synchronized" in failed_with(job)[1]


NEW_TOKENS = """
import os, pathlib, torch
from backupsync import Program, join


class Tokens(Program):
    def __init__(self):
        torch.manual_seed(os.getpid())
        self.vocabulary = torch.nn.Embedding(100, 16).requires_grad_(False)
        self.vocabulary.weight[:92] = torch.arange(92 * 16).view(92, 16).sin()

    def model(self):
        pretrained = torch.nn.Linear(16, 16, bias=False).requires_grad_(False)
        pretrained.weight.copy_(torch.eye(16))
        return torch.nn.Sequential(self.vocabulary, pretrained, torch.nn.Linear(16, 8))

    def dataset(self):
        return list(range(92, 100)) * 4

    def loss(self, model, batch):
        torch.save(model[0].weight.data, pathlib.Path(__file__).with_name(f"seen-{os.getpid()}"))
        return torch.nn.functional.cross_entropy(model(batch), batch - 92)


if __name__ == "__main__":
    program = Tokens()
    model = program.model()
    with join() as session:
        session.attach(model, program.dataset())
        for _ in session:
            session.push(program.loss(model, session.batch()))
"""


@pytest.mark.parametrize(
    ("program", "aggregation", "processes"),
    [
        ({"entrypoint": "tokens:Tokens"}, {"workers": 2, "shards": 2}, 1),
        ({"entrypoint": None, "script": "tokens.py"}, {"workers": 1}, 2),
    ],
    ids=["program", "script"],
)
def test_random_rows_of_new_tokens_are_the_same_everywhere_and_saved(job, program, aggregation, processes):
    (job.directory / "tokens.py").write_text(NEW_TOKENS)
    for iterations in (3, 6):
        job.write(
            program=program,
            aggregation=aggregation,
            worker={"processes": processes},
            training={"frozenParameters": "Local", "iterations": iterations},
            checkpoint={"path": str(job.directory / "out")},
        )
        assert job.run(resume=iterations > 3) == 0, job.explain()
    saved = weights(job)
    assert saved.keys() == {"0.weight", "2.weight", "2.bias"}
    seen = [torch.load(file) for file in job.directory.glob("seen-*")]
    assert [torch.equal(table, saved["0.weight"]) for table in seen] == [True] * 4
