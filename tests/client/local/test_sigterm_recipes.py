"""The manual's recipes for SIGTERM give the examples and the weights of an undisturbed run.

An epoch has 5 steps, a run has 20 or stops early after 15, and periodic checkpoints follow every fourth step.
"""

import shutil
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import yaml
from documents import job_document
from real_jobs.local_job import LocalJob, jobs_of
from safetensors.torch import load_file

from support.recipes import with_recipe

SETUPS = Path(__file__).parent / "recipe_setups"
PACKAGES = {"loop": "torch", "trainer": "transformers", "lightning": "lightning"}
KEEP_WEIGHTS = """
if disturbed.RANK == 0:
    import safetensors.torch
    os.makedirs("out", exist_ok=True)
    safetensors.torch.save_file(model.state_dict(), "out/model.safetensors")
"""
"""Only the Trainer's recipe writes the model itself."""

pytestmark = [pytest.mark.frameworks, pytest.mark.parametrize("framework", PACKAGES)]


class Run(NamedTuple):
    weights: dict[str, torch.Tensor]
    batches: list[list[tuple[int, ...]]]
    """For each rank, the step and the examples of each batch."""
    output: str


@pytest.fixture(scope="module")
def module_jobs(
    tmp_path_factory: pytest.TempPathFactory, fork_server: None
) -> Iterator[Callable[[], LocalJob]]:
    with jobs_of(LocalJob, tmp_path_factory.mktemp("jobs")) as make:
        yield make


@pytest.fixture(scope="module")
def train(module_jobs: Callable[[], LocalJob]) -> Callable[..., Run]:
    @cache
    def run(framework: str, *argv: str) -> Run:
        pytest.importorskip(PACKAGES[framework])
        job = module_jobs()
        shutil.copy(SETUPS / "disturbed.py", job.directory)
        script = with_recipe((SETUPS / f"{framework}_setup.py").read_text(), framework)
        (job.directory / "train.py").write_text(script if framework == "trainer" else script + KEEP_WEIGHTS)
        program = {"script": "train.py", "ddp": True, "resumes": True, "savesOnSigterm": True}
        spec = {
            "program": program | {"argv": list(argv)},
            "aggregation": {"workers": 2, "backupWorkers": 0},
            "training": {},
        }
        job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
        faults = [word for word in argv if "@" in word]
        job.start()
        for fault in faults:  # one wait for all of them could time out on a busy machine
            job.wait((job.directory / fault).exists)
        assert job.finish() == 0, job.explain()
        assert job.output.count("WorkersRestarted") == len(faults), job.explain()
        logs = [(job.directory / f"examples-{rank}").read_text().splitlines() for rank in range(2)]
        batches = [[tuple(map(int, line.split())) for line in log] for log in logs]
        return Run(load_file(job.directory / "out/model.safetensors"), batches, job.output)

    return run


def assert_same_training(run: Run, undisturbed: Run, *, steps: int) -> None:
    assert undisturbed.batches[0][-1][0] == steps
    assert run.batches == undisturbed.batches
    torch.testing.assert_close(run.weights, undisturbed.weights, rtol=0, atol=0)
    assert "SaveFailed" not in run.output


def test_a_stop_in_a_later_epoch_changes_nothing(train, framework):
    assert_same_training(train(framework, "stop@7"), train(framework), steps=20)


def test_stops_in_the_first_epoch_around_the_end_of_one_and_in_the_last_step_change_nothing(train, framework):
    stops = [f"stop@{step}" for step in (2, 9, 10, 11, 20)]
    assert_same_training(train(framework, *stops), train(framework), steps=20)


def test_stops_before_and_at_early_stopping_change_nothing(train, framework):
    stops = [f"stop@{step}" for step in (7, 10, 15)]
    assert_same_training(train(framework, "early", *stops), train(framework, "early"), steps=15)


def test_a_crash_and_an_error_in_one_rank_repeat_only_the_steps_since_a_periodic_checkpoint(train, framework):
    undisturbed = train(framework)
    run = train(framework, "stop@3", "crash@11", "error@15")
    failed_steps = (11, 15)  # the other rank may or may not have begun them
    steps = [step for step in (*range(1, 11), *range(9, 15), *range(13, 21)) if step not in failed_steps]
    for batches, all_batches in zip(run.batches, undisturbed.batches, strict=True):
        expected = [batch for step in steps for batch in all_batches if batch[0] == step]
        assert [batch for batch in batches if batch[0] not in failed_steps] == expected
    torch.testing.assert_close(run.weights, undisturbed.weights, rtol=0, atol=0)
