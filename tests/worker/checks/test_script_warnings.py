"""Each check of a script finds its mistake, and reports nothing for ordinary code."""

import sys
import types

import pytest
import torch
from torch import nn

from backupsync_worker.checks import missing_join
from backupsync_worker.checks.batch_hashes import BatchFingerprints, field_hashes, fields_of
from backupsync_worker.checks.ignored_training_code import report_missing_trainer
from backupsync_worker.checks.program_arguments import is_rejection
from backupsync_worker.tensors.model_checks import EvalModeCheck


class RecordedWarnings(dict):
    def __call__(self, reason, fact, _remedy):
        self.setdefault(reason, fact)


class Wrapper(nn.Module):
    def __init__(self, layer=None):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(2, 2), layer or nn.Dropout())
        self.teacher = nn.Sequential(nn.Linear(2, 2), nn.Dropout()).eval()
        self.head = nn.Linear(2, 2)

    def forward(self, x):
        with torch.no_grad():
            target = self.teacher(x)
        return (self.head(self.backbone(x)) - target).sum()


class FunctionalDropout(nn.Module):
    def forward(self, x):
        return nn.functional.dropout(x, 0.5, self.training)


@pytest.mark.parametrize(
    ("layer", "before_attach", "after_attach", "named"),
    [
        (None, "m.backbone.eval()", "", "backbone"),
        (nn.BatchNorm1d(2), "m.backbone.eval()", "", "backbone"),
        (FunctionalDropout(), "m.backbone.eval()", "", "backbone"),
        (None, "m.eval()", "", "the model"),
        (None, "", "m.eval()", "the model"),
        (None, "", "", None),
        (None, "m.eval()", "m.train()", None),
        (None, "", "m.backbone.eval()", None),
        (None, "m.backbone.eval().requires_grad_(False)", "", None),
        (nn.BatchNorm1d(2), "m.backbone[1].eval()", "", None),
        (nn.Dropout(0.0), "m.backbone.eval()", "", None),
        (nn.ReLU(), "m.backbone.eval()", "", None),
    ],
)
def test_eval_mode_is_reported_where_it_changes_what_is_trained(layer, before_attach, after_attach, named):
    model, warnings = Wrapper(layer), RecordedWarnings()
    exec(before_attach, {"m": model})
    check = EvalModeCheck(model, warnings)
    exec(after_attach, {"m": model})
    check.check(model(torch.ones(3, 2)))
    assert [fact.partition(" (")[0] for fact in warnings.values()] == ([named] if named else [])


def hashes(batch):
    return field_hashes(list(fields_of(batch)))


def fingerprints(seed, make):
    sent, generator = set(), torch.Generator().manual_seed(seed)
    prints = BatchFingerprints(lambda digest, _: sent.add(digest))
    for _ in range(20):
        prints.read([hashes(make(torch.randperm(100, generator=generator)[:8]))])
    return sent


def test_a_validation_batch_that_all_workers_draw_does_not_make_their_training_batches_the_same():
    sent = []
    for _ in range(2):
        prints = BatchFingerprints(lambda digest, _: sent.append(digest))
        for step in range(20):
            prints.read([hashes(torch.rand(8)), hashes([torch.full([8], step)] * 2)])
    assert len(set(sent)) == len(sent) > 0


@pytest.mark.parametrize(
    "make",
    [
        lambda ids: ids,
        lambda ids: (ids + torch.rand(8), ids % 10),
        lambda ids: {"input_ids": ids, "attention_mask": torch.ones(8), "positions": torch.arange(8)},
        lambda ids: [f"sentence {i}" for i in ids],
    ],
)
def test_fingerprints_match_only_for_the_same_examples(make):
    assert fingerprints(0, make) & fingerprints(0, make)
    assert not fingerprints(0, make) & fingerprints(1, make)


def test_a_lightning_module_is_warned_about_its_counters_and_training_hooks():
    members = {"__module__": "lightning.pytorch.core.module", "on_train_batch_end": None, "on_test_end": None}
    base = type("LightningModule", (nn.Module,), members)

    class Plain(base):
        def validation_step(self):
            return self.current_epoch

        def on_test_end(self): ...

        def configure_optimizers(self): ...

    class Fading(Plain):
        def training_step(self):
            return [self.global_step for _ in range(1)]

        def on_train_batch_end(self): ...

    warnings = RecordedWarnings()
    report_missing_trainer(Plain(), warnings)
    assert warnings == {}
    report_missing_trainer(nn.Sequential(Fading()), warnings)
    assert warnings["LightningTrainerMissing"].endswith(
        "global_step stays 0, on_train_batch_end() is never called"
    )


@pytest.mark.parametrize(
    ("code", "cause", "final"),
    [
        (2, None, True),
        ("no data yet", None, False),
        (2, FileNotFoundError(), True),
        (2, ConnectionError(), False),
        (1, None, False),
    ],
)
def test_an_exit_before_the_join_is_final_unless_it_may_be_transient(code, cause, final):
    stop = SystemExit(code)
    stop.__context__ = cause
    assert is_rejection(stop) is final


@pytest.mark.parametrize(
    ("text", "may"),
    [
        ("import os, plain_helper", False),
        ("def later():\n    from backupsync import join", True),
        ("def later():\n    import indirect_helper", True),
        ("def later():\n    import not_on_the_path_yet", True),
        ("import importlib", True),
    ],
)
def test_a_script_may_join_through_whatever_it_can_import(tmp_path, monkeypatch, text, may):
    files = {
        "train": text,
        "plain_helper": "",
        "indirect_helper": "import joiner",
        "joiner": "import backupsync",
    }
    for name, source in files.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    fresh = types.SimpleNamespace(modules={}, stdlib_module_names=sys.stdlib_module_names)
    monkeypatch.setattr(missing_join, "sys", fresh)  # the test run has imported much that mentions backupsync
    assert missing_join.may_join(tmp_path / "train.py") is may
