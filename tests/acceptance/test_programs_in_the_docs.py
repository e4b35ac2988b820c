"""The programs in the documentation train unchanged."""

import math
import re
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file

ROOT = Path(__file__).parents[2]


def blocks(page: str, language: str) -> list[str]:
    """The code blocks of a page, as a reader would copy them."""
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)


def test_a_copied_program_learns_and_its_model_loads(jobs, monkeypatch):
    page = "docs/guide/write-a-program.md"
    job = jobs("mine")
    monkeypatch.chdir(job.directory)
    program = next(block for block in blocks(page, "python") if "class Mine(Program)" in block)
    (job.directory / "mine.py").write_text(program, encoding="utf-8")
    manifest = yaml.safe_load(blocks(page, "yaml")[0])
    manifest["spec"]["training"] |= {"epochs": 3, "threads": 1}
    job.manifest.write_text(yaml.safe_dump(manifest), encoding="utf-8")
    assert job.run() == 0, job.explain()
    losses = [update.loss for update in job.updates()]
    assert losses[-1] < losses[0] / 2
    assert set(job.report["final"]) == {"loss", "error"}

    loaded = {}
    exec(next(block for block in blocks(page, "python") if "out/model.safetensors" in block), loaded)
    x = torch.randn(256, 8)
    error = torch.nn.functional.mse_loss(loaded["model"](x), x.sum(1, keepdim=True))
    assert error < losses[0] / 2


def recipe(language, word):
    pages = ("docs/guide/write-a-program.md", "docs/advanced/samplers.md")
    (block,) = (block for page in pages for block in blocks(page, language) if word in block)
    return block


OBSERVED = """
from backupsync import log

class Observed(Mine):
    def model(self):
        model = super().model()
        model[0].idle = nn.LayerNorm(1)  # its gradients are zero, so only weight decay changes it
        nn.init.ones_(model[0].idle.bias)
        return model

    def loss(self, model, batch):
        log(is_bfloat16=float(model(batch[0]).dtype is torch.bfloat16))
        return super().loss(model, batch) + 0 * sum(model[0].idle.parameters()).sum()
"""


def test_the_everyday_settings_take_effect(jobs):
    job = jobs("everyday")
    (job.directory / "mine.py").write_text(recipe("python", "class Mine(") + OBSERVED, encoding="utf-8")
    manifest = yaml.safe_load(recipe("yaml", "name: everyday").replace("mine:Mine", "mine:Observed"))
    manifest["spec"]["checkpoint"]["path"] = str(job.directory / "out")
    job.manifest.write_text(yaml.safe_dump(manifest), encoding="utf-8")
    assert job.run() == 0, job.explain()

    updates = job.updates()
    rates = [0.005 * min(1, n / 10) * (1 + math.cos(math.pi * n / 100)) for n in range(100)]
    assert [update.learning_rate for update in updates] == pytest.approx(rates, rel=1e-4)
    assert {update.accepted for update in updates} <= {2, 3}
    assert updates[-1].examples == 48 * sum(update.accepted for update in updates)
    assert updates[0].scale < 1
    assert updates[0].logged == {"is_bfloat16": 1}
    assert updates[-1].loss < updates[0].loss / 10
    weights = load_file(job.directory / "out" / "model.safetensors")
    decayed = math.prod(1 - 0.1 * rate for rate in rates)
    assert weights["0.idle.weight"].item() == pytest.approx(decayed, rel=1e-4)
    assert weights["0.idle.bias"].item() == 1


RARE_POSITIVES = """
from backupsync import Program, log

class Rare(Program):
    def model(self):
        return torch.nn.Linear(1, 1)

    def dataset(self):
        labels = (torch.arange(640) < 32).long()
        return Balanced(labels.float()[:, None], labels)

    def loss(self, model, batch):
        log(positives=batch.mean())
        return model(batch).square().mean()
"""


def test_weighted_sampling_gives_half_positives_and_resumes_with_another_batch_size(jobs):
    job = jobs("weighted")
    source = recipe("python", "class Balanced") + RARE_POSITIVES
    (job.directory / "rare.py").write_text(source, encoding="utf-8")
    program = {"entrypoint": "rare:Rare"}
    assert job.write(program=program, training={"iterations": 25, "batchSize": 32}).run() == 0, job.explain()
    job.write(program=program, training={"iterations": 50, "batchSize": 64, "loader": {"workers": 1}})
    assert job.run(resume=True) == 0, job.explain()
    shares = [update.logged["positives"] for update in job.updates()]
    assert sum(shares) / 50 == pytest.approx(0.5, abs=0.05)
    assert sum(shares[:10]) != sum(shares[10:20]), "two epochs have drawn the same examples"
