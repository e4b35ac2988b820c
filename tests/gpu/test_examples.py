"""Every example trains on a GPU, for a few steps. tests/acceptance checks how well they learn."""

import csv
import json
import math
import shutil
from pathlib import Path

import pytest
import torch
import yaml
from documents import job_document
from real_jobs.local_job import LocalJob
from safetensors.torch import load_file

from backupsync.spec import parse_manifest_file

EXAMPLES = Path(__file__).parents[2] / "examples"
STEPS = 4
SMALLER = {
    "charlm_across": {"aggregation": {"localSteps": 2}},
    "cnn": {"program": {"args": {"data": "digits"}}},
    "finetune": {"program": {"args": {"block_tokens": 16}}},
    "gpt2": {
        "program": {"args": {"name": "distilbert/distilgpt2", "length": 32}},
        "training": {"batchSize": 4, "accumulate": 1},
    },
    "inception_v3": {"program": {"args": {"classes": 2}}, "training": {"batchSize": 2, "loader": {}}},
    "ppo": {"program": {"args": {"steps": 16}}},
}
DDP_SCRIPTS = {"hf_trainer", "lightning_digits"}
LARGE_OR_DOWNLOADED = {"finetune", "gpt2", "inception_v3"}
MANIFESTS = [
    pytest.param(path.stem, marks=pytest.mark.parity if path.stem in LARGE_OR_DOWNLOADED else ())
    for path in sorted(EXAMPLES.glob("*.yaml"))
    if path.stem != "ddp_digits"
]


@pytest.mark.parametrize("name", MANIFESTS)
def test_a_manifest_trains_and_evaluates(jobs, name):
    job = jobs(name.replace("_", "-"))
    document = parse_manifest_file((EXAMPLES / f"{name}.yaml").read_text()).document
    spec = document["spec"]
    spec["aggregation"] |= {"workers": 1, "backupWorkers": 0}
    ends = {"epochs": None, "examples": None, "iterations": STEPS, "warmup": None}
    spec["training"] |= {"device": "cuda", "threads": 1, **ends}
    spec.setdefault("checkpoint", {})["path"] = str(job.directory / "out")
    spec["runPolicy"] = {"backoffLimit": 0}
    for section, changes in SMALLER.get(name, {}).items():
        spec[section] |= changes
    job.manifest.write_text(yaml.safe_dump(document))
    shutil.copytree(EXAMPLES, job.directory, dirs_exist_ok=True)

    assert job.run() == 0, job.explain()
    assert len({update.loss for update in job.updates() if math.isfinite(update.loss)}) == STEPS
    assert len(job.report["final"]) > 1 or name == "own_loop", job.explain()  # the loss, and an evaluation
    weights = load_file(job.directory / "out" / "model.safetensors")
    assert all(tensor.any() for key, tensor in weights.items() if key.endswith("weight"))


def run_in_ddp_mode(directory, script, *argv):
    """Run an example in a job whose worker has up to two GPUs, and return the directory with its files."""
    out = directory / "out"
    spec = {
        "program": {"script": script, "ddp": True, "argv": [*argv, "--out", str(out)]},
        "aggregation": {"workers": 1, "backupWorkers": 0},
        "training": {"threads": 1},
        "worker": {"processes": min(2, torch.cuda.device_count())},
    }
    with LocalJob(directory, "example") as job:
        shutil.copy(EXAMPLES / script, directory)
        job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
        assert job.run() == 0, job.explain()
    return out


def test_the_trainer_of_transformers(tmp_path, fork_server):
    out = run_in_ddp_mode(tmp_path, "hf_trainer.py", "--steps", "10")
    assert json.loads((out / "eval_results.json").read_text())["eval_loss"] < 4.5  # 5.5 at the start
    assert "cuda" in torch.load(next(out.glob("checkpoint-*/rng_state*.pth")), weights_only=False)


def test_lightning(tmp_path, fork_server, races):
    out = run_in_ddp_mode(tmp_path, "lightning_digits.py", "--epochs", "1")
    races()  # Lightning wraps the model on a stream that nothing waits for, also under plain torchrun
    with (out / "lightning-digits/version_0/metrics.csv").open() as file:
        assert float(list(csv.DictReader(file))[-1]["test_accuracy"]) > 0.8
    checkpoint = torch.load(next(out.rglob("last.ckpt")))
    assert all(tensor.is_cuda for tensor in checkpoint["state_dict"].values())


def test_the_notebook(tmp_path, monkeypatch):
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path))
    notebook = nbformat.read(EXAMPLES / "notebook.ipynb", 4)
    (cell,) = (cell for cell in notebook.cells if '"epochs": 30' in cell.source)
    cell.source = cell.source.replace('"epochs": 30', '"epochs": 1, "device": "cuda"')
    nbclient.execute(notebook, cwd=str(tmp_path))
    on_gpu, on_cpu = map(float, notebook.cells[-1].outputs[0].text.split())
    assert on_gpu == pytest.approx(on_cpu, abs=0.01)
    assert on_gpu > 0.5


def test_every_example_has_a_test():
    with_manifest = {path.stem.replace("-", "_") for path in EXAMPLES.glob("*.yaml")}
    assert {path.stem for path in EXAMPLES.glob("*.py")} - with_manifest <= DDP_SCRIPTS | {"embed"}
