"""Evaluation runs on a copy of the model, and errors in it are never fatal."""

import contextlib
import re
import threading
from functools import partial

import pytest
import torch
from message_facts import mentions
from torch import nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import AbortEvaluation, Evaluated, Heartbeat, Noticed, Ready
from backupsync_worker.telemetry.metric_validation import split_metrics, validate_metrics

from .line_training import TRAINING, finish


def ones(aggregator):
    total = aggregator.schema.section_bytes(aggregator.schema.moving)
    return torch.ones(total // 4).numpy().tobytes()


def ask(aggregator, iteration=4, averaged=True):
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(iteration, ones(aggregator), section="ema")
    aggregator.evaluate(iteration, averaged)


def test_a_copy_of_the_averaged_parameters_is_evaluated(aggregator, start):
    seen = []

    def evaluate(model):
        seen.append((model, model.training, torch.is_grad_enabled(), model.weight.tolist()))
        return {"accuracy": torch.tensor(0.5), "count": 3}

    worker = start(evaluate=evaluate)
    before = worker.model.weight.detach().clone()
    ask(aggregator)
    answer = aggregator.receive(Evaluated)
    assert (answer.iteration, answer.metrics, answer.error) == (4, {"accuracy": 0.5, "count": 3.0}, None)
    [(model, training, grad, weight)] = seen
    assert model is not worker.model
    assert not training
    assert not grad
    assert weight == [[1.0, 1.0]]
    assert torch.equal(worker.model.weight, before)
    finish(aggregator, worker)


def test_without_an_average_the_plain_parameters_are_evaluated(aggregator, start):
    worker = start(evaluate=lambda model: {"sum": model.weight.sum()})
    ask(aggregator, averaged=False)
    assert aggregator.receive(Evaluated).metrics == {"sum": 2.0}
    finish(aggregator, worker)


def test_evaluation_does_not_affect_training(aggregator, start):
    worker = start(evaluate=lambda model: {"random": torch.rand(()).item()})
    aggregator.welcome()
    _, first = aggregator.one_iteration(0, 5)
    aggregator.receive(Ready)
    aggregator.parameters(0, ones(aggregator), section="ema")
    aggregator.evaluate(0)
    aggregator.receive(Evaluated)
    aggregator.assign(0, 6)
    aggregator.gradient()
    aggregator.assign(0, 5)
    assert aggregator.gradient()[1] == first
    finish(aggregator, worker)


def test_the_same_evaluation_draws_the_same_random_numbers(aggregator, start):
    worker = start(evaluate=lambda model: {"random": torch.rand(()).item()})
    ask(aggregator, iteration=4)
    first = aggregator.receive(Evaluated)
    torch.manual_seed(99)
    aggregator.parameters(4, section="ema")
    aggregator.evaluate(4)
    assert aggregator.receive(Evaluated).metrics == first.metrics
    finish(aggregator, worker)


def test_an_exception_in_evaluate_is_reported(aggregator, start):
    def evaluate(model):
        raise ValueError("no test set")

    worker = start(evaluate=evaluate)
    ask(aggregator)
    answer = aggregator.receive(Evaluated)
    assert answer.metrics == {}
    assert "ValueError: no test set" in answer.error
    finish(aggregator, worker)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (None, "must return a dict"),
        ({"accuracy": "good"}, "accuracy is a str"),
        ({3: 1.0}, "3 is not a valid metric name"),
        ({"per_class": torch.ones(3)}, r"tensor of shape \[3\]"),
        ({f"m{i}": i for i in range(65)}, "at most 64"),
    ],
)
def test_a_result_that_is_not_a_dict_of_numbers_is_reported_clearly(given, message):
    with pytest.raises(ProgramError, match=message):
        validate_metrics("evaluate()", given)


@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("per_class", torch.ones(3), "per_class is a tensor of shape [3]"),
        ("sample", "0.5", "sample is a str"),
        ("nested", {"a": 1.0}, "nested is a dict"),
        ("nothing", None, "nothing is a NoneType"),
        (3, 1.0, "3 is not a valid metric name"),
    ],
)
def test_valid_metrics_are_kept_beside_an_invalid_one(name, value, problem):
    metrics, problems = split_metrics({name: value, "error": torch.ones(1)}, ())
    assert metrics == {"error": 1.0}
    assert problem in problems[name]
    with pytest.raises(ProgramError, match=re.escape(problem)):
        split_metrics({name: value}, ())


@pytest.mark.parametrize("watched", ["error", "per_class"])
def test_an_invalid_metric_is_a_warning_and_also_an_error_if_it_is_watched(aggregator, start, watched):
    stopping = {"evaluation": {"everyIterations": 1}, "stopWhen": {"metric": watched, "below": 0}}
    spec = {"training": TRAINING | stopping}
    worker = start(spec, evaluate=lambda model: {"error": 1.0, "per_class": torch.ones(3)})
    ask(aggregator)
    answer = aggregator.receive(Evaluated)
    assert answer.metrics == {"error": 1.0}
    assert ("per_class is a tensor" in (answer.error or "")) is (watched == "per_class")
    warning = aggregator.receive(Noticed)
    assert (warning.reason, "per_class is a tensor" in warning.fact) == ("InvalidMetric", True)
    finish(aggregator, worker)


def test_of_too_many_metrics_the_watched_one_and_the_first_are_kept():
    metrics, problems = split_metrics({f"m{number}": number for number in range(100)}, {"m99"})
    assert list(metrics) == [*(f"m{number}" for number in range(63)), "m99"]
    assert mentions(*problems.values(), "100 metrics", "at most 64", "m63")


def test_a_program_without_evaluate_returns_no_metrics(aggregator, start):
    worker = start()
    ask(aggregator)
    answer = aggregator.receive(Evaluated)
    assert (answer.metrics, answer.error) == ({}, None)
    finish(aggregator, worker)


class Endless:
    """An evaluation that runs forward passes until it is aborted, and swallows every exception it can."""

    def __init__(self):
        self.running = threading.Event()

    def __call__(self, model):
        while True:
            with contextlib.suppress(Exception):
                model(torch.ones(1, 2))
            self.running.set()

    def wait(self):
        assert self.running.wait(30)


@pytest.fixture
def endless():
    return Endless()


def test_an_evaluation_is_aborted_on_demand_whatever_the_program_catches(aggregator, start, endless):
    worker = start(evaluate=endless)
    ask(aggregator)
    endless.wait()
    aggregator.send(AbortEvaluation(4))
    assert aggregator.receive(Evaluated).error == "aborted"
    assert aggregator.one_iteration(5, 0)[0].iteration == 5
    finish(aggregator, worker)


def test_a_cancelled_evaluation_is_not_started(aggregator, start, endless):
    worker = start(evaluate=endless)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.evaluate(4)
    aggregator.send(AbortEvaluation(4))
    aggregator.parameters(4, ones(aggregator), section="ema")
    finish(aggregator, worker)
    assert not endless.running.is_set()


def test_heartbeats_name_the_evaluation(aggregator, start, endless):
    worker = start(evaluate=endless)
    ask(aggregator)
    while aggregator.receive(Heartbeat).phase != "evaluate":
        pass
    aggregator.send(AbortEvaluation(4))
    aggregator.receive(Evaluated)
    finish(aggregator, worker)


def test_a_leave_message_ends_an_evaluation(aggregator, start, endless):
    worker = start(evaluate=endless)
    ask(aggregator)
    endless.wait()
    aggregator.dismiss("scaled")
    worker.join()
    assert worker.session.exit_code == 0


def test_a_request_to_stop_ends_an_evaluation(aggregator, start, endless):
    worker = start(evaluate=endless)
    ask(aggregator)
    endless.wait()
    worker.stop.requested = True
    worker.join()
    assert worker.session.exit_code == 0


def test_a_lost_connection_ends_an_evaluation(aggregator, start, endless):
    worker = start(evaluate=endless)
    ask(aggregator)
    endless.wait()
    aggregator.disconnect()
    aggregator.open()
    aggregator.welcome()
    finish(aggregator, worker)


def test_a_model_that_cannot_be_copied_is_named(aggregator, start):
    class Holder(nn.Linear):
        def __init__(self):
            super().__init__(2, 1)
            self.lock = threading.Lock()

    worker = start(model=Holder(), evaluate=lambda model: {})
    with pytest.raises(ProgramError, match="Holder: cannot be copied for evaluation"):
        worker.join()


def test_each_evaluation_gets_a_fresh_copy(aggregator, start):
    """An evaluation may fuse layers; the next must not see them, as their parameters would be stale."""

    def evaluate(model):
        found, model.fused = hasattr(model, "fused"), nn.Identity()
        return {"found": found}

    worker = start(evaluate=evaluate)
    ask(aggregator)
    assert aggregator.receive(Evaluated).metrics == {"found": 0.0}
    aggregator.receive(Ready)
    aggregator.parameters(5, ones(aggregator), section="ema")
    aggregator.evaluate(5)
    assert aggregator.receive(Evaluated).metrics == {"found": 0.0}
    finish(aggregator, worker)


def test_a_kept_reference_to_the_model_has_the_evaluated_parameters(aggregator, start):
    worker = start(evaluate=lambda _: {"output": worker.model(torch.ones(1, 2)).sum()})
    before = worker.model(torch.ones(1, 2))
    ask(aggregator)
    assert aggregator.receive(Evaluated).metrics == {"output": 3.0}
    assert worker.model(torch.ones(1, 2)) == before
    finish(aggregator, worker)


class TwoLayers(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Sequential(nn.Linear(2, 2)), nn.Linear(2, 1)

    def forward(self, x):
        return self.second(self.first(x))


@pytest.mark.parametrize("compiled", ["model", "submodule", "forward", "function"])
def test_a_fullgraph_model_is_evaluated_and_compiled_once(aggregator, start, compiled):
    from torch._dynamo.testing import CompileCounter

    torch.compiler.reset()
    counter, model = CompileCounter(), TwoLayers()
    one_graph = partial(torch.compile, backend=counter, fullgraph=True)

    def output(model):
        return model(torch.ones(2))

    if compiled == "model":
        model = one_graph(model)
    elif compiled == "submodule":
        model.first = one_graph(model.first)
    elif compiled == "forward":
        model.forward = one_graph(model.forward)
    else:
        output = one_graph(output)
    worker = start(model=model, evaluate=lambda model: {"output": output(model)})
    aggregator.welcome()
    for iteration in range(3):
        aggregator.receive(Ready)
        aggregator.parameters(iteration, ones(aggregator), section="ema")
        aggregator.evaluate(iteration)
        answer = aggregator.receive(Evaluated)
        assert (answer.error, answer.metrics) == (None, {"output": 7})
    assert counter.frame_count == 1
    finish(aggregator, worker)
