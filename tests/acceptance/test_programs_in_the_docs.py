"""The programs in the documentation train unchanged."""

import re
from pathlib import Path

import torch
import yaml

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
