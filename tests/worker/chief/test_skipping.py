"""A mini-batch that is skipped, fails or is not finite is left out of its step, and no worker restarts."""

import pytest
import torch
from message_facts import mentions
from real_jobs.threaded_job import failed_with

from backupsync.trace import Gradient, Noticed

from .small_scripts import PRELUDE

pytestmark = pytest.mark.integration

# Each letter of PLAN says what happens to one batch: it is used (.), the loop continues (c), the forward (f)
# or backward (b) pass raises, the forward pass is retried (r), or the loss (n) or the gradient (g) is NaN.
PLANNED = """
def fail(*_):
    raise torch.OutOfMemoryError("too long")

def forward(index, kind):
    x, y = data[index : index + 3]
    hidden = model[0](x * (torch.nan if kind in "nf" else 1))
    backupsync.log(index=index)
    loss = mse_loss(model[1:](hidden), y)
    if kind in "fr":
        fail()
    if kind in "bg":
        hidden.register_hook(fail if kind == "b" else lambda gradient: gradient * torch.nan)
    return loss

model.insert(1, nn.BatchNorm1d(4))
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=0.1)
"""


def run(scripts, lines, processes=1, **aggregation):
    (scripts.job.directory / "train.py").write_text(PRELUDE + lines)
    return scripts.job.write_with_chief("train.py", aggregation=aggregation, processes=processes).run()


@pytest.mark.parametrize("has_loader", [True, False])
def test_one_worker_trains_what_the_script_trains_alone(has_loader, scripts):
    lines = f"""{PLANNED}
PLAN, not_finite = "f..nb.c.{"r" * has_loader}.f", []
batches = prepare(model, range(len(PLAN)))[1] if {has_loader} else prepare(model) and range(len(PLAN))
for epoch in range(2):
    for index in batches:
        if PLAN[index] == "c":
            continue
        optimizer.zero_grad(set_to_none=False)
        try:
            loss = backward(lambda: forward(index, PLAN[index]))
        except torch.OutOfMemoryError:
            if PLAN[index] != "r":
                continue
            loss = backward(lambda: forward(index, "."))
        if not loss.isfinite():
            not_finite.append(epoch)
            continue
        optimizer.step()
if is_chief():
    torch.save((list(model.parameters()), not_finite), "result.pt")
"""
    expected = scripts.alone(lines)
    torch.testing.assert_close(scripts.train(lines), expected)
    assert scripts.warnings == {"MiniBatchesSkipped"}
    assert {(line.attempt, line.outcome) for line in scripts.job.lines(Gradient)} == {(1, "accepted")}


def with_step_counter(*, before: str = "", after: str = "") -> str:
    """A loop whose loss depends on `step`, and which skips its second and third batch."""
    return f"""{PLANNED}
PLAN, step = ".cf.......", 0
for index in prepare(model, range(len(PLAN)))[1]:
    {before}
    if PLAN[index] == "c":
        continue
    optimizer.zero_grad()
    try:
        backward(lambda: forward(index, PLAN[index]) * step / 10)
    except torch.OutOfMemoryError:
        continue
    optimizer.step()
    {after}
if is_chief():
    torch.save(list(model.parameters()), "result.pt")
"""


def test_a_step_counter_that_a_skipping_worker_passes_over_gives_a_warning(scripts):
    assert run(scripts, with_step_counter(after="step += 1"), workers=1) == 0, scripts.job.explain()
    (warning,) = {str(line) for line in scripts.job.lines(Noticed) if line.reason == "StateDiffers"}
    assert mentions(warning, "uses step", "before any `continue`")


def test_a_step_counter_before_the_continue_trains_what_the_script_trains_alone(scripts):
    lines = with_step_counter(before="step += 1")
    expected = scripts.alone(lines)
    torch.testing.assert_close(scripts.train(lines), expected)
    assert scripts.warnings == {"MiniBatchesSkipped"}


@pytest.mark.parametrize(
    ("plan", "accumulate", "tokens", "layout"),
    [
        (".c.. n..f b.cc gg.. fncb ....", 2, False, {"workers": 2}),
        (".c.. n..f b.cc nn.. fncb ....", 2, True, {"workers": 1, "processes": 2}),
        (".c n. .b f. gg cn ..", 1, False, {"workers": 1, "processes": 2}),
        (".c n. .b g. fb .. nn ..", 1, True, {"workers": 2, "shards": 2}),
    ],
)
def test_a_step_has_the_mean_of_the_other_batches(plan, accumulate, tokens, layout, scripts):
    lines = f"""{PLANNED}
PLAN, found, expected = {plan.replace(" ", "")!r}, [], []
size, weights = {2 * accumulate}, [1 + index * {tokens} for index in range(len(PLAN))]
scaler = torch.amp.GradScaler("cpu", enabled={tokens})
for count, index in enumerate(prepare(model, range(len(PLAN)), accumulate={accumulate})[1], 1):
    if PLAN[index] == "c":
        continue
    try:
        loss = backward(lambda: (forward(index, PLAN[index]), weights[index] if {tokens} else None))
    except torch.OutOfMemoryError:
        continue
    if is_chief() and count % {accumulate} == 0:
        gradient, logged = model[0].weight.grad, backupsync.logged_metrics()
        found.append([] if gradient is None else [loss, gradient.clone(), logged["index"]])
        model.zero_grad()
assert model[1].running_mean.isfinite().all()
for first in range(0, len(PLAN), size):
    kept = [index for index in range(first, first + size) if PLAN[index] == "."]
    shares = {{index: weights[index] / sum(weights[one] for one in kept) for index in kept}}
    loss = sum(share * forward(index, ".") for index, share in shares.items())
    logged = sum(share * index for index, share in shares.items())
    expected.append(kept and [loss, *torch.autograd.grad(loss, model[0].weight), logged])
torch.save((found, expected), "result.pt")
"""
    assert run(scripts, lines, **layout) == 0, scripts.job.explain()
    torch.testing.assert_close(*scripts.result)
    assert "MiniBatchesSkipped" in scripts.warnings


@pytest.mark.parametrize(
    ("loss", "reason", "facts"),
    [
        ("forward(0, 'f')", "NothingTrained", ["train.py", "OutOfMemoryError"]),
        ("forward(0, 'n')", "Diverged", ["NaN"]),
        ("1.0", "ProgramRefused", ["must be a tensor"]),
    ],
)
def test_a_job_that_skips_everything_fails(loss, reason, facts, scripts):
    lines = f"""{PLANNED}
for _ in prepare(model, loader)[1]:
    try:
        backward(lambda: {loss})
    except Exception:
        continue
"""
    assert mentions(scripts.failure(lines), *facts)
    assert failed_with(scripts.job)[0] == reason


def test_lightning_skips_a_batch_without_a_loss_or_with_nan(scripts):
    pytest.importorskip("lightning")
    lines = """
import lightning

class Module(lightning.LightningModule):
    def training_step(self, batch, batch_idx):
        loss = mse_loss(self.model(batch[0]), batch[1])
        if batch_idx % 3 == 0:
            return loss * torch.nan if batch_idx == 6 and backupsync.job_uid() else None
        self.log("loss", loss, on_step=False, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.05)

module = Module()
module.model = model
trainer = lightning.Trainer(strategy="backupsync", max_epochs=2, logger=False, enable_checkpointing=False)
trainer.fit(module, DataLoader(data, 4))
torch.save((model.state_dict(), trainer.callback_metrics["loss"]), "result.pt")
"""
    expected = scripts.alone(lines.replace('"backupsync"', '"auto"'))
    torch.testing.assert_close(scripts.train(lines), expected)


def test_the_trainer_leaves_out_a_batch_with_nan(scripts):
    pytest.importorskip("transformers")
    lines = """
from backupsync.transformers import Trainer
from transformers import TrainingArguments

class Regression(Trainer):
    def compute_loss(self, model, inputs, **_):
        return mse_loss(model(inputs["input"]), inputs["labels"])

data.tensors[0][5] = torch.nan
arguments = TrainingArguments("out", num_train_epochs=2, save_strategy="no", remove_unused_columns=False)
output = Regression(model, arguments, train_dataset=[{"input": x, "labels": y} for x, y in data]).train()
torch.save(model[0].weight * output.training_loss, "result.pt")
"""
    assert scripts.train(lines).isfinite().all()
    assert sorted(line.weight for line in scripts.job.lines(Gradient)) == [0.0] * 2 + [1.0] * 6
