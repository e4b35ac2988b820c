"""A micro-batch of the Trainer weighs as much as its tokens only if its loss is divided by their number."""

from types import SimpleNamespace

import pytest
import torch

pytest.importorskip("transformers")

from backupsync_worker.integrations.transformers.micro_batch import weighted_loss


def divides_by_count(values, count):
    return values.sum() / count.to(values.device)


def ignores_count(values, count):
    return values.mean() if count is not None else values.sum()


def weight_of(loss_function, tokens):
    args = SimpleNamespace(gradient_accumulation_steps=1, device="cpu", average_tokens_across_devices=True)
    accelerator = SimpleNamespace(backward=None)
    trainer = SimpleNamespace(args=args, accelerator=accelerator, current_gradient_accumulation_steps=1)
    original = SimpleNamespace(
        get_batch_samples=lambda batches, *_: (list(batches), torch.tensor(tokens)),
        training_step=lambda model, values, count: accelerator.backward(model(values, count)),
    )
    _, weight = weighted_loss(trainer, original, loss_function, torch.ones(3, requires_grad=True))
    return weight


@pytest.mark.parametrize("is_compiled", [False, True])
@pytest.mark.parametrize(
    ("loss_function", "weights"), [(divides_by_count, [5, 7, 9]), (ignores_count, [1, 1, 1])]
)
def test_the_first_call_and_later_ones_have_the_right_weight(loss_function, weights, is_compiled):
    if is_compiled:
        loss_function = torch.compile(loss_function, backend="eager")
    assert [weight_of(loss_function, tokens) for tokens in (5, 7, 9)] == weights
