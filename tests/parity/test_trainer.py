"""Hugging Face's Trainer ends a job as its own single process ends on the accepted mini-batches.

The cases are in `trainer_cases.py`. This process never imports Transformers; its forks have it already.
"""

import json
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import yaml
from forked_call import call_in
from message_facts import mentions
from real_jobs.threaded_job import failed_with

from backupsync.trace import Gradient, Noticed, Resumed

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.skipif(find_spec("accelerate") is None, reason="the extra `transformers` is not installed"),
]

EXAMPLE = Path(__file__).parents[2] / "examples" / "hf_trainer.py"
ALONE, PAIR, BACKUP = {"workers": 1}, {"workers": 2}, {"workers": 2, "backupWorkers": 1}
DISTURBED = {
    "stepSeconds": 0.02,
    "rules": [
        {"kind": "Persistent", "ranks": [0], "factor": 4},
        {"kind": "Kill", "ranks": [1], "firstIteration": 1},
        {"kind": "Kill", "ranks": [0], "firstIteration": 7},  # so that the job needs the new rank 1
    ],
}
UNEQUAL = ("epoch", "_runtime", "_per_second", "_time", "train_loss")
"""The reference has one long epoch, and `train_loss` covers only the steps since the last resume."""


@pytest.fixture(autouse=True)
def _in_directory_of_job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start(job, case, *faults, aggregation=PAIR, processes=1, disturbed=False):
    shutil.copy(Path(__file__).with_name("trainer_cases.py"), job.directory)
    job.write_with_chief("trainer_cases.py", case, *faults, aggregation=aggregation)
    document = yaml.safe_load(job.manifest.read_text())
    document["spec"]["worker"] = {"processes": processes}
    job.manifest.write_text(yaml.safe_dump(document))
    profile = job.directory / "profile.yaml"
    profile.write_text(yaml.safe_dump(DISTURBED))
    return job.start(profile if disturbed else None)


def replace_worker(job):
    """Hold the chief in its step 5 until the killed worker's successor has started its Trainer."""
    job.wait((job.directory / "5:wait").exists)
    job.wait(lambda: job.joined(1, 2))
    (job.directory / "5:continue").touch()


def stop_and_resume(job, step):
    job.wait((job.directory / f"{step}:wait").exists)
    job.engines[-1].request_stop()
    job.wait(lambda: job.status.halt)
    (job.directory / f"{step}:continue").touch()
    assert job.finish() == 130, job.explain()
    job.start(resume=True)


def state_in(directory):
    return json.loads((directory / "out" / "trainer_state.json").read_text())


def result_in(directory):
    state = state_in(directory)
    logs = [
        {name: float(value) for name, value in entry.items() if not name.endswith(UNEQUAL)}
        for entry in state["log_history"]
        if "loss" in entry or "eval_loss" in entry
    ]
    assert any("loss" in entry for entry in logs)
    counters = {name: float(state[name]) for name in ("global_step", "total_flos", "num_input_tokens_seen")}
    return torch.load(directory / "out" / "result.pt") | {"logs": logs} | counters


def assert_parity(job, case, processes=1, within=1e-6):
    assert job.finish() == 0, job.explain()
    call_in(job.directory / "reference", "trainer_reference:train", case, job.home.trace_file, processes)
    found, expected = result_in(job.directory), result_in(job.directory / "reference")
    torch.testing.assert_close(found, expected, atol=within, rtol=within)
    assert [line.reason for line in job.lines(Noticed)] == []


def test_parity_with_a_straggler_killed_workers_a_stop_and_a_killed_chief(job):
    start(job, "language", "5:wait", "8:wait", "10:kill", aggregation=BACKUP, disturbed=True)
    replace_worker(job)
    stop_and_resume(job, 8)
    assert_parity(job, "language")
    assert job.accepted(rank=1, attempt=2)
    assert any(line.outcome == "dropped" for line in job.lines(Gradient))
    assert job.lines(Resumed)[-1].iteration > 8, "the stop has saved a checkpoint of its own"
    assert [path.name for path in job.directory.glob("out/checkpoint-*")] == ["checkpoint-12"]
    seen = [json.loads(path.read_text()) for path in job.directory.glob("process-*.json")]
    assert {(*set(one["zero"]), one["world"]) for one in seen} == {(True, 2), (False, 2)}
    assert sum(one["zero"][0] for one in seen) == 3, "one for each chief"
    progress = job.status.progress
    assert (progress.iterations_total, progress.checkpoint_iteration) == (12, 12)


@pytest.mark.parity
@pytest.mark.parametrize(
    ("case", "aggregation"),
    [
        ("language", ALONE),
        ("language", PAIR | {"shards": 2}),
        ("buffers", ALONE),
        ("own_loss", ALONE),
        ("lora", PAIR),
        ("stream", PAIR),
        ("seq2seq", PAIR),
        ("compiled", ALONE),
        ("sft", PAIR),
        ("dpo", PAIR),
    ],
    ids=lambda value: value if isinstance(value, str) else "-".join(f"{k}={v}" for k, v in value.items()),
)
def test_parity(job, case, aggregation):
    if case in ("lora", "sft", "dpo") and find_spec("trl") is None:
        pytest.skip("the extra `models` is not installed")
    assert_parity(start(job, case, aggregation=aggregation), case)
    if case == "own_loss":
        logged = [entry.get("step_of_loss") for entry in state_in(job.directory)["log_history"]]
        assert [step for step in logged if step is not None] == list(range(12))


def test_parity_with_a_killed_shard(job):
    start(job, "language", "5:wait", aggregation=PAIR | {"shards": 2})
    job.wait((job.directory / "5:wait").exists)
    job.kill(job.shard_pid(1))
    (job.directory / "5:continue").touch()
    assert_parity(job, "language")
    assert (job.epoch, job.lines(Resumed)) == (1, [])


@pytest.mark.parity
def test_parity_in_bfloat16(job):
    assert_parity(start(job, "bfloat16", aggregation=ALONE), "bfloat16")


@pytest.mark.parity
def test_parity_with_two_processes_per_worker(job):
    assert_parity(start(job, "language", aggregation=ALONE, processes=2), "language", processes=2)


@pytest.mark.parity
@pytest.mark.parametrize(("case", "skips"), [("annealed", True), ("curriculum", False), ("buffers", True)])
def test_a_new_worker_skips_ahead_unless_a_callback_must_see_every_step(job, case, skips):
    start(job, case, "5:wait", aggregation=BACKUP, disturbed=True)
    replace_worker(job)
    assert_parity(job, case)
    assert job.accepted(rank=1, attempt=2)
    epochs = {e["step"]: e["epoch"] for e in state_in(job.directory)["log_history"] if "loss" in e}
    seen = [dict(map(json.loads, path.read_text().splitlines())) for path in job.directory.glob("steps-*")]
    assert all(steps.items() <= epochs.items() for steps in seen)
    assert any(1 not in steps for steps in seen) == skips


@pytest.mark.parity
def test_an_epoch_is_as_long_as_under_ddp_and_a_logger_writes_once(job):
    assert_parity(start(job, "epochs", aggregation=BACKUP), "epochs")
    state = state_in(job.directory)
    assert (state["global_step"], state["epoch"]) == (2 * 48 // (2 * 2 * 2), 2)
    assert len(list(job.directory.glob("out/**/events.out.tfevents.*"))) == 1


@pytest.mark.parity
@pytest.mark.parametrize("fault", ["5:kill", "end:kill"])
def test_early_stopping_and_the_best_model_survive_a_killed_chief(job, fault):
    assert_parity(start(job, "early_stopping", fault, aggregation=ALONE), "early_stopping")
    state = state_in(job.directory)
    assert (state["global_step"], state["best_global_step"]) == (6, 2)


@pytest.mark.parity
def test_a_stop_saves_the_optimizer_even_with_save_only_model(job):
    stop_and_resume(start(job, "only_model", "3:wait", aggregation=ALONE), 3)
    assert_parity(job, "only_model")


@pytest.mark.parity
def test_a_job_starts_from_an_earlier_runs_checkpoint_but_never_goes_back_to_it(job):
    call_in(job.directory, "trainer_reference:train_without_job", "curriculum", False)
    start(job, "curriculum", "out/checkpoint-4", "6:kill", aggregation=ALONE)
    assert job.finish() == 1, job.explain()
    assert [update.iteration for update in job.updates()] == [4, 5, 6]
    reason, message = failed_with(job)
    assert reason == "NoCheckpoint"
    assert mentions(message, "output_dir (out)", "no complete checkpoint")


@pytest.mark.parity
@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("deepspeed", "TrainingArguments.deepspeed = 'zero3.json' cannot be used"),
        ("fsdp", "TrainingArguments.fsdp = "),
        ("lbfgs", "LBFGS"),
    ],
)
def test_a_job_that_cannot_work_fails_before_its_first_step(job, case, words):
    assert start(job, case, aggregation=ALONE).finish() == 1
    assert words in failed_with(job)[1]
    assert job.traced_iterations() == 0


def test_a_refusal_names_the_argument(job):
    rows = [
        {"deepspeed": "zero3.json"},
        {"fsdp": ["full_shard"]},
        {"auto_find_batch_size": True},
        {"train_sampling_strategy": "batch_rebalance"},
        {"optim": "adalomo"},
        {"optim": "galore_adamw_layerwise"},
        {"split_batches": True},
        {"sync_ref_model": True},
        {"average_tokens_across_devices": False, "gradient_accumulation_steps": 2},
    ]
    others = [{"num_generations": 8}, {"average_tokens_across_devices": False}]
    *messages, generates, accepted = call_in(job.directory, "trainer_reference:refusals", rows + others)
    for row, message in zip(rows, messages, strict=True):
        name, value = next(iter(row.items()))
        assert mentions(message, f".{name} = {value!r}", "cannot be used")
    assert "start this script with torchrun" in generates
    assert accepted == ""


def test_without_a_job_the_class_trains_like_the_original(job):
    for converted in (False, True):
        call_in(job.directory / str(converted), "trainer_reference:train_without_job", "language", converted)
    original, ours = job.directory / "False", job.directory / "True"
    torch.testing.assert_close(result_in(ours), result_in(original), atol=0, rtol=0)
    files = [{path.relative_to(top) for path in top.rglob("*")} for top in (ours, original)]
    assert files[0] == files[1]


def test_the_example_learns(job):
    shutil.copy(EXAMPLE, job.directory)
    job.write_with_chief(EXAMPLE.name, "--steps", "20", "--out", "out", aggregation=ALONE)
    assert job.run() == 0, job.explain()
    loss = json.loads((job.directory / "out" / "eval_results.json").read_text())["eval_loss"]
    assert loss < 3.4  # 5.5 by chance
    assert job.report["final"]["eval_loss"] == pytest.approx(loss)
    assert (job.directory / "out" / "model.safetensors").exists()


def test_the_module_imports_no_framework_and_names_the_missing_extra():
    program = (
        "import sys, backupsync.transformers\n"
        "assert not {'torch', 'transformers'} & set(sys.modules)\n"
        "sys.modules['accelerate'] = None\n"
        "from backupsync.transformers import Trainer"
    )
    error = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    ).stderr
    assert "needs the package accelerate: run pip install '.[worker,transformers]'" in error
