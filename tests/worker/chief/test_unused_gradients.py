"""A job whose optimizer never gets the gradients stops, and one that uses them in another way does not."""

import pytest
from message_facts import mentions

pytestmark = pytest.mark.integration

DECAYING = "optimizer = torch.optim.AdamW(model.parameters())"
COPY = "master = copy.deepcopy(model); optimizer = torch.optim.SGD(master.parameters(), 0.1)"
TWO = "optimizer, other = (torch.optim.SGD(layer.parameters(), 0.1) for layer in model[::2])"
UPDATE = "model[0].bias.data -= 0.1 * model[0].bias.grad; model.zero_grad()"


def loop(setup, update):
    return f"""
        {setup}
        for index, (x, y) in enumerate(prepare(model, loader)[1]):
            backward(lambda: mse_loss(model(x), y))
            if is_chief():
                {update}
        torch.save(None, "result.pt")
    """


@pytest.mark.parametrize(
    ("setup", "update", "remedy"),
    [
        ("", "optimizer.zero_grad(); optimizer.step()", "move zero_grad()"),
        ("", "optimizer.zero_grad(); optimizer.step(); break", "move zero_grad()"),
        (DECAYING, "model.zero_grad(set_to_none=False); optimizer.step()", "move zero_grad()"),
        (COPY, "optimizer.step(); optimizer.zero_grad()", "parameters of the prepared model"),
        ("", "optimizer.zero_grad()", "call optimizer.step()"),
    ],
)
def test_a_job_that_cannot_train_stops_early(setup, update, remedy, scripts):
    assert mentions(scripts.failure(loop(setup, update)), "train.py", remedy)
    assert len(scripts.job.updates()) <= 5


@pytest.mark.parametrize(
    ("setup", "update"),
    [
        ("", f"{UPDATE}; optimizer.step()"),
        ("", UPDATE),
        ("", f"if index < 8: optimizer.zero_grad()\n{' ' * 16}optimizer.step(); optimizer.zero_grad()"),
        ("", "optimizer.param_groups[0]['lr'] = 0; optimizer.step(); optimizer.zero_grad()"),
        ("", "if index == 12: optimizer.step(); optimizer.zero_grad()"),
        (COPY, "master[0].bias.grad = model[0].bias.grad; model.zero_grad(); optimizer.step()"),
        (TWO, "(optimizer, other)[index % 2].step(); model.zero_grad()"),
        ("fisher = 0", "fisher += model[0].bias.grad ** 2; model.zero_grad()"),
    ],
)
def test_other_uses_of_the_gradients_are_accepted(setup, update, scripts):
    scripts.train(loop(setup, update))
    assert not scripts.warnings


def test_one_of_two_optimizers_without_gradients_is_named(scripts):
    other = "other = torch.optim.Adam(model[2].parameters())"
    scripts.train(loop(other, "optimizer.step(); other.zero_grad(); other.step()"))
    assert scripts.warnings == {"GradientsUnused"}
