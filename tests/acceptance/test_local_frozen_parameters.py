"""With `training.frozenParameters: Local`, frozen weights never reach the aggregator or the job's files."""

import pytest
import torch
from message_facts import mentions
from real_jobs.local_job import TINY
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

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


def test_resuming_with_another_base_model_is_reported(job):
    assert write(job).run() == 0, job.explain()
    assert write(job, args={"base": 2.0}, iterations=12).run(resume=True) == 0, job.explain()
    assert mentions(str(job.report), "different frozen parameters", "resumed")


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
