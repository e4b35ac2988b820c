"""Real ranks count and time a script that calls the autograd engine directly, as Megatron-LM does."""

import json

import pytest
from message_facts import mentions

pytestmark = pytest.mark.integration

LOOP = """
import time
from torch.utils.checkpoint import checkpoint

def run_engine(loss):
    engine = torch.autograd.Variable._execution_engine
    engine.run_backward((loss,), (torch.ones(()),), False, False, (), True, True)

def average(layer):
    for parameter in layer.parameters():
        dist.all_reduce(parameter.grad)

def fit(steps={steps}, backward=run_engine):
    torch.manual_seed(0)
    first = torch.nn.Linear(2, 2)
    last = torch.nn.Linear(2, 2)
    optimizers = [torch.optim.SGD(layer.parameters(), 0.001) for layer in (first, last)]
    {setup}
    for number, batch in enumerate(torch.utils.data.DataLoader(torch.randn(6 * steps, 2) + rank, 3)):
        loss = {forward}.sum()
        backward(loss)
        if number % 2:
            for layer, optimizer in zip((first, last), optimizers):
                {exchange}
                optimizer.step()
                optimizer.zero_grad()
            {after_step}
    return loss.item()
"""
"""Each iteration has two micro-batches of three examples, and steps two optimizers."""
OBSERVE = """
from backupsync_worker.ddp.launch import own_launcher
assert own_launcher.observe(torch.__version__) == ""
"""
COMPARE = """
unobserved = fit()
enable(0, trace="trace.jsonl")
assert fit() == unobserved
"""
EVALUATE = "with torch.no_grad(): [first(x) for x in torch.utils.data.DataLoader(torch.ones(8, 2), 4)]"


def loop(steps=6, setup="", forward="last(first(batch))", exchange="average(layer)", after_step=""):
    return LOOP.format(steps=steps, setup=setup, forward=forward, exchange=exchange, after_step=after_step)


@pytest.mark.parametrize(
    "script",
    [
        loop(),
        loop(forward="checkpoint(last, first(batch), use_reentrant=True)"),
        loop(setup="first = torch.compile(first, backend='eager', fullgraph=True)"),
        loop(after_step=EVALUATE),
        loop(exchange="dist.recv(batch, 0) if rank else dist.send(batch, 1)"),
    ],
    ids=["all-reduce", "recomputes", "compiled", "evaluates", "pipeline"],
)
def test_a_step_of_all_optimizers_is_one_iteration_and_trains_the_same_bits(launch, tmp_path, script):
    output = launch(script + COMPARE)
    assert mentions(output, "backupsync: 6 iterations")
    assert "backupsync: warning" not in output
    lines = [json.loads(line) for line in (tmp_path / "trace.jsonl").read_text().splitlines()]
    assert [line["examples"] for line in lines if line["kind"] == "gradient"][-4:] == [6] * 4


def test_the_rank_with_a_slow_backward_pass_is_named(launch):
    slow = "first.weight.register_hook(lambda _: time.sleep(0.005 + 0.03 * rank))"
    output = launch(loop(steps=40, setup=slow) + OBSERVE + "fit()")
    assert mentions(output, "backupsync: 40 iterations")
    assert mentions(output, "waiting for rank 1", "slow machine")
    assert "waiting for rank 0" not in output


def test_a_step_that_only_creates_an_optimizers_state_is_no_iteration(launch):
    setup = "[(dist.barrier(), optimizer.step()) for optimizer in optimizers]"
    output = launch(loop(setup=setup) + OBSERVE + "fit(backward=torch.Tensor.backward)")
    assert mentions(output, "backupsync: 6 iterations")


def test_ranks_that_do_not_communicate_have_no_iterations(launch):
    assert "backupsync:" not in launch(loop(exchange="") + OBSERVE + "fit()")


@pytest.mark.parametrize("then", ["fit(4)", "fit(4, torch.Tensor.backward)", "train(wrap(), 4)"])
def test_later_training_with_other_optimizers_is_counted_once(launch, then):
    output = launch(loop() + OBSERVE + f"import gc; fit(); gc.collect(); {then}")
    assert mentions(output, "backupsync: 10 iterations")


def test_training_goes_on_if_observing_fails(launch):
    breaks = "import backupsync_worker.ddp.measurement.without_ddp as ours; ours.count_collectives = None"
    output = launch(loop(after_step=f"if number == 7: {breaks}") + OBSERVE + "fit()")
    assert mentions(output, "cannot see", "TypeError")
