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
        base.weight.mul_(self.base)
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
