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
    pages = ("docs/guide/write-a-program.md", "docs/advanced/samplers.md", "docs/advanced/fine-tune.md")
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
    manifest = yaml.safe_load(recipe("yaml", "warmup").replace("mine:Mine", "mine:Observed"))
    manifest["spec"]["checkpoint"] = {"path": str(job.directory / "out")}
    job.manifest.write_text(yaml.safe_dump(manifest), encoding="utf-8")
    assert job.run() == 0, job.explain()

    updates = job.updates()
    rates = [0.005 * min(1, n / 10) * (1 + math.cos(math.pi * n / 100)) for n in range(100)]
    assert [update.learning_rate for update in updates] == pytest.approx(rates, rel=1e-4)
    assert updates[-1].examples == 100 * 96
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


LORA = """
import torch
from backupsync import Program
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

class Lora(Program):
    def dataset(self):
        return torch.arange(16).view(2, 8)

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss

    def evaluate(self, model):
        return {"test_loss": self.loss(model, self.dataset()).item()}

"""


@pytest.mark.filterwarnings("ignore")
def test_lora_has_small_checkpoints_and_its_result_loads(jobs):
    peft = pytest.importorskip("peft")
    try:
        pytest.importorskip("huggingface_hub").hf_hub_download("distilbert/distilgpt2", "config.json")
    except OSError as error:
        pytest.skip(f"Hugging Face cannot be reached: {error}")
    job = jobs("lora")
    out = job.directory / "out"
    source = LORA + recipe("python", "get_peft_model")
    (job.directory / "lora.py").write_text(source, encoding="utf-8")
    training = yaml.safe_load(recipe("yaml", "frozenParameters"))["spec"]["training"]
    job.write(
        program={"entrypoint": "lora:Lora"},
        aggregation={"workers": 1},
        training=training | {"iterations": 4, "batchSize": 2, "optimizer": {"name": "AdamW", "lr": 0.005}},
        checkpoint={"path": str(out)},
    )
    assert job.run() == 0, job.explain()
    checkpoint = max(out.glob("checkpoint-*"))
    assert round(sum(file.stat().st_size for file in (checkpoint, *checkpoint.rglob("*"))) / 1e6) == 2

    names = {"load_file": load_file, "weights": out / "model.safetensors", "folder": str(out / "adapters")}
    exec(source + "program = Lora()\n" + recipe("python", "strict=False"), names)
    base = names["AutoModelForCausalLM"].from_pretrained("distilbert/distilgpt2")
    before = names["program"].evaluate(base)["test_loss"]
    after = names["program"].evaluate(peft.PeftModel.from_pretrained(base, names["folder"]))["test_loss"]
    assert after == pytest.approx(job.report["final"]["test_loss"], rel=1e-4)
    assert after < before - 0.1
