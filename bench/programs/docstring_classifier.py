"""The program of the benchmark `lengths-loss`: it fine-tunes a text encoder on texts of varying length.

The model learns which package of Python's standard library a docstring comes from, so only it is downloaded.
"""

import ast
import random
import sysconfig
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from transformers import AutoModelForSequenceClassification, AutoTokenizer, DataCollatorWithPadding

from backupsync import Program

MODEL: Final = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES: Final = ("asyncio", "email", "http", "importlib", "logging", "multiprocessing", "unittest", "xml")
MAX_TOKENS: Final = 128
TRAINING_EXAMPLES: Final = 1280
HELD_OUT_EXAMPLES: Final = 320
EVALUATION_BATCH: Final = 32
_DOCUMENTED: Final = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)

Example = dict[str, Any]


def labelled_docstrings() -> list[tuple[str, int]]:
    """Return each distinct docstring with the index of its package, in a fixed random order."""
    labels = dict[str, int]()
    for label, package in enumerate(PACKAGES):
        for file in sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py")):
            if file.parent.name == "test":  # only some installations have these
                continue
            for node in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(node, _DOCUMENTED) and (text := ast.get_docstring(node)):
                    labels.setdefault(" ".join(text.split()), label)
    docstrings = list(labels.items())
    random.Random(0).shuffle(docstrings)
    return docstrings


class DocstringClassifier(Program):
    """Trains all weights of the encoder, and a new head. Each mini-batch is padded to its longest text."""

    def __init__(self) -> None:
        tokenizer = AutoTokenizer.from_pretrained(MODEL)
        examples = [
            {**tokenizer(text, truncation=True, max_length=MAX_TOKENS), "labels": label}
            for text, label in labelled_docstrings()
        ]
        self._held_out = sorted(examples[:HELD_OUT_EXAMPLES], key=lambda example: len(example["input_ids"]))
        self._training = examples[HELD_OUT_EXAMPLES:][:TRAINING_EXAMPLES]
        self._pad = DataCollatorWithPadding(tokenizer)

    def model(self) -> nn.Module:
        """Load the pretrained encoder."""
        model: nn.Module = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(PACKAGES))
        return model

    def dataset(self) -> list[Example]:
        """Return the tokenized docstrings."""
        return self._training

    def lengths(self, dataset: list[Example]) -> list[int]:
        """Return each example's number of tokens."""
        return [len(example["input_ids"]) for example in dataset]

    def collate(self, examples: list[Example]) -> dict[str, Tensor]:
        """Pad the examples to the longest."""
        return dict(self._pad(examples))

    def loss(self, model: nn.Module, batch: dict[str, Tensor]) -> Tensor:
        """Return the cross-entropy."""
        loss: Tensor = model(**batch).loss
        return loss

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the loss and the accuracy on the held-out docstrings."""
        starts = range(0, len(self._held_out), EVALUATION_BATCH)
        batches = [self.collate(self._held_out[start : start + EVALUATION_BATCH]) for start in starts]
        logits = torch.cat([model(**batch).logits for batch in batches])
        labels = torch.cat([batch["labels"] for batch in batches])
        return {
            "held_out_loss": nn.functional.cross_entropy(logits, labels).item(),
            "accuracy": (logits.argmax(dim=1) == labels).float().mean().item(),
        }
