"""The training code that the documentation prints runs on a GPU as it is."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TRAINING = {"device": "cuda", "iterations": 30, "batchSize": 32, "optimizer": {"name": "Adam", "lr": 0.02}}

# The names that the pages leave to the reader.
FOR_SCRIPTS = """
import backupsync, torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
features = torch.randn(512, 4)
dataset = TensorDataset(features, features.argmax(1))
loader = DataLoader(dataset, batch_size=32, shuffle=True)
model, criterion = nn.Linear(4, 4), nn.CrossEntropyLoss()
build_model = lambda: model
evaluate = lambda model: {"norm": model.weight.norm()}
"""
FOR_METHODS = """
import backupsync, torch
from torch import nn

Net = lambda: nn.Embedding(8, 8)

class Base(backupsync.Program):
    def model(self):
        return Net()

    def dataset(self):
        return [{"input_ids": row, "labels": row} for row in torch.randint(8, (256, 6))]

    def loss(self, model, batch):
        if type(model) is nn.Embedding:
            return nn.functional.cross_entropy(model(batch["input_ids"]).mT, batch["labels"])
        return model(**batch).loss

class Mine(Base):
"""
FOR_REGRESSION = """
    def model(self):
        return nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 1))

    def dataset(self):
        return [(row, row.sum(0, keepdim=True)) for row in torch.randn(256, 4)]
"""
FOR_A_TEACHER = """
    def model(self):
        return nn.ModuleDict({"student": Net(), "teacher": Net().requires_grad_(False)})

    def loss(self, model, batch):
        return super().loss(model.student, batch)
"""
FOR_LORA = """
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification
"""
FOR_A_CLASSIFIER = """
    def __init__(self, pretrained):
        self.pretrained = pretrained

    def dataset(self):
        return [{"input_ids": label.repeat(6), "labels": label} for label in torch.randint(4, (256,))]
"""


def blocks(pattern):
    """The code blocks of all pages that contain `pattern`, as test parameters."""
    found = [
        pytest.param(block, id=page.stem, marks=pytest.mark.parity if "from_pretrained" in block else ())
        for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
        for block in re.findall(r"```python\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
        if re.search(pattern, block)
    ]
    assert found, f"no page has a block with {pattern}"
    return found


def assert_learns(job):
    assert job.run() == 0, job.explain()
    losses = [update.loss for update in job.updates()]
    assert sum(losses[-5:]) < 0.9 * sum(losses[:5])


def write(job, source, **program):
    (job.directory / "mine.py").write_text(source, encoding="utf-8")
    training = TRAINING | {"optimizer": None} if "def optimizer(" in source else TRAINING
    return job.write(
        program=program, aggregation={"workers": 1}, training=training, runPolicy={"backoffLimit": 0}
    )


def save_tiny_gpt2(folder):
    """Save a language model and its tokenizer for `from_pretrained`, and return the folder's path."""
    import tokenizers
    import transformers

    vocabulary = {word: number for number, word in enumerate(["<unk>", "<eos>", "the", "a", "is", "of"])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<eos>").save_pretrained(folder)
    transformers.set_seed(0)
    # Adapters cannot change the frozen head, so its weights must be large enough to tell the words apart.
    config = transformers.GPT2Config(vocab_size=6, n_embd=16, n_layer=1, n_head=1, initializer_range=0.5)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return str(folder)


def save_tiny_bert(folder):
    """Save an encoder without a head for `from_pretrained`, and return the folder's path."""
    import transformers

    transformers.set_seed(0)
    config = transformers.BertConfig(
        vocab_size=8, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=1
    )
    transformers.BertModel(config).save_pretrained(folder)
    return str(folder)


@pytest.mark.parametrize("block", blocks(r"class \w+\((backupsync\.)?Program\)"))
def test_a_program(jobs, block, tmp_path):
    args = {}
    if "LoraConfig" in block:
        pytest.importorskip("peft")
        args["pretrained"] = save_tiny_gpt2(tmp_path / "pretrained")
    entrypoint = "mine:" + re.search(r"class (\w+)\(", block)[1]
    job = write(jobs("program"), block, entrypoint=entrypoint, args=args)
    assert_learns(job)
    assert (len(job.report["final"]) > 1) == ("def evaluate" in block), job.explain()


@pytest.mark.parametrize("block", blocks(r"\A    def "))
def test_a_method_of_a_program(jobs, block, tmp_path):
    source = FOR_METHODS + block
    args = {}
    if "LoraConfig" in block:
        pytest.importorskip("peft")
        source = FOR_LORA + source + FOR_A_CLASSIFIER
        args["pretrained"] = save_tiny_bert(tmp_path / "pretrained")
    if "mse_loss" in block:
        source += FOR_REGRESSION
    if "model.teacher" in block:
        source += FOR_A_TEACHER
    assert_learns(write(jobs("method"), source, entrypoint="mine:Mine", args=args))


@pytest.mark.parametrize("block", blocks(r"join\(\) as session"))
def test_a_script(jobs, block):
    job = write(jobs("script"), FOR_SCRIPTS + block, entrypoint=None, script="mine.py")
    assert_learns(job)
    assert ("norm" in job.report["final"]) == ("evaluate=" in block), job.explain()
