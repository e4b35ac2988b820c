"""The examples of docs/advanced/fine-tune.md run as written, and their results load as they were trained."""

import io
import re
import runpy
import sys
from contextlib import redirect_stdout
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file

from backupsync import load_model
from backupsync.spec import load_manifest
from backupsync_client.cli.commands.init import Template, init
from backupsync_worker.tensors.random_tensors import RandomTensors

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.skipif(find_spec("peft") is None, reason="the extra `models` is not installed"),
]

PAGE = Path(__file__).parents[2] / "docs" / "advanced" / "fine-tune.md"


def block(language, word):
    """The page's only code block that contains `word`."""
    blocks = re.findall(rf"```{language}\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    (found,) = (text for text in blocks if word in text)
    return found


def saved_keys(job):
    (file,) = (job.directory / "out").rglob("model.safetensors")
    return load_file(file).keys()


def reasons_of(job):
    return {remark["reason"] for remark in job.report["remarks"]}


@pytest.fixture(autouse=True)
def forget_imports(monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path[:])
    yield
    for name in ("lora", "classifier"):
        sys.modules.pop(name, None)


def test_the_manifest_has_the_settings_of_the_template(tmp_path):
    init(tmp_path, Template.PROGRAM, "first")
    template = load_manifest(tmp_path / "job.yaml").spec
    (tmp_path / "lora.yaml").write_text(block("yaml", "lora:Lora"), encoding="utf-8")
    example = load_manifest(tmp_path / "lora.yaml").spec
    assert (example.aggregation, example.stragglers) == (template.aggregation, template.stragglers)


def test_from_pretrained_gives_the_result_of_the_jobs_evaluation(jobs, monkeypatch):
    try:
        pytest.importorskip("huggingface_hub").hf_hub_download("distilbert/distilgpt2", "config.json")
    except OSError as error:
        pytest.skip(f"Hugging Face cannot be reached: {error}")
    job = jobs("lora")
    monkeypatch.chdir(job.directory)
    job.manifest = job.directory / "lora.yaml"
    job.manifest.write_text(block("yaml", "lora:Lora"), encoding="utf-8")
    Path("lora.py").write_text(block("python", "class Lora"), encoding="utf-8")
    Path("export.py").write_text(block("python", "load_model"), encoding="utf-8")

    assert job.run() == 0, job.explain()
    assert all("lora_" in key for key in saved_keys(job))
    assert job.updates()[-1].examples == 128
    assert 11 <= len(job.updates()) <= 16
    checkpoint = max(Path("out/lora").glob("checkpoint-*"))
    assert round(sum(file.stat().st_size for file in checkpoint.iterdir()) / 1e6) == 2

    sys.path.insert(0, str(job.directory))
    with redirect_stdout(io.StringIO()) as output:
        runpy.run_path("export.py", run_name="__main__")
    printed = yaml.safe_load(output.getvalue())
    test_loss = job.report["final"]["test_loss"]
    assert printed["adapters"]["test_loss"] == pytest.approx(test_loss, rel=1e-5)
    assert printed["merged"]["test_loss"] == pytest.approx(test_loss, rel=1e-5)
    assert test_loss < printed["before"]["test_loss"] - 0.03


def test_the_token_count_gives_the_loss_of_one_large_batch():
    from transformers import GPT2Config, GPT2LMHeadModel

    names = {}
    exec(block("python", "class Lora"), names)
    model = GPT2LMHeadModel(
        GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1, initializer_range=1.0)
    ).eval()
    tokens = torch.arange(12).view(2, 6) % 8
    labels = tokens.clone()
    labels[0, 2:] = -100

    def loss(rows):
        return names["Lora"].loss(None, model, {"input_ids": tokens[rows], "labels": labels[rows]})

    (short, short_count), (long, long_count) = loss([0]), loss([1])
    mean = (short * short_count + long * long_count) / (short_count + long_count)
    torch.testing.assert_close(mean, loss([0, 1])[0])


CLASSIFIER = """
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification

from backupsync import Program

class Classifier(Program):
    def __init__(self, pretrained):
        self.pretrained = pretrained

    def dataset(self):
        return torch.arange(16).view(4, 4)

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch[:, 0] // 4).loss

    def evaluate(self, model):
        return {"test_loss": self.loss(model, self.dataset()).item()}

"""


def train_classifier(job, model_method):
    """Train a new head on a tiny BERT, and return `load_model`'s result and what its saved adapters give."""
    from peft import PeftModel
    from transformers import BertConfig, BertForSequenceClassification, BertModel

    pretrained = str(job.directory / "pretrained")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    BertModel(BertConfig(vocab_size=16, initializer_range=0.5, **sizes)).save_pretrained(pretrained)
    (job.directory / "classifier.py").write_text(CLASSIFIER + model_method, encoding="utf-8")
    job.write(
        program={"entrypoint": "classifier:Classifier", "args": {"pretrained": pretrained}},
        aggregation={"workers": 1},
        training={"batchSize": 4, "frozenParameters": "Local", "optimizer": {"name": "AdamW", "lr": 0.01}},
        checkpoint={"path": str(job.directory / "out")},
    )
    assert job.run() == 0, job.explain()

    model = load_model(job.manifest, job.directory / "out" / "model.safetensors")
    model.save_pretrained(job.directory / "adapters")
    base = BertForSequenceClassification.from_pretrained(pretrained, num_labels=4)
    saved = PeftModel.from_pretrained(base, job.directory / "adapters")
    program = sys.modules["classifier"].Classifier(pretrained)
    return program.evaluate(model)["test_loss"], program.evaluate(saved)["test_loss"]


def test_the_classifiers_adapters_include_its_head(jobs):
    job = jobs("classifier")
    loaded, saved = train_classifier(job, block("python", "SEQ_CLS"))
    assert loaded == pytest.approx(job.report["final"]["test_loss"], rel=1e-5)
    assert saved == pytest.approx(loaded, rel=1e-5)
    assert not reasons_of(job)


def test_without_the_task_type_the_jobs_file_has_the_head_but_the_adapters_do_not(jobs):
    job = jobs("frozen-head")
    loaded, saved = train_classifier(job, block("python", "SEQ_CLS").replace('task_type="SEQ_CLS", ', ""))
    assert loaded == pytest.approx(job.report["final"]["test_loss"], rel=1e-5)
    assert saved != pytest.approx(loaded, rel=1e-3)
    assert not reasons_of(job)
    frozen = {key for key in saved_keys(job) if "lora_" not in key}
    assert frozen == {"base_model.model.classifier.weight"}


@pytest.mark.parametrize("mean_resizing", [True, False])
def test_only_the_embedding_is_random_after_transformers_has_added_tokens(tmp_path, mean_resizing):
    from transformers import GPT2Config, GPT2LMHeadModel

    GPT2LMHeadModel(GPT2Config(vocab_size=64, n_embd=16, n_layer=1, n_head=1)).save_pretrained(tmp_path)
    tensors = RandomTensors()
    with tensors.watching():
        model = GPT2LMHeadModel.from_pretrained(tmp_path).requires_grad_(False)
        model.resize_token_embeddings(65, mean_resizing=mean_resizing)
    assert tensors.take_frozen(model) == {"transformer.wte.weight", "lm_head.weight"}
