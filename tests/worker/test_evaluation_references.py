"""Through its hooks and its other references to the model, `evaluate` sees what it sees in plain PyTorch."""

import copy
import pickle
import threading
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune

from backupsync.spec import BackupSyncJob
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.training.evaluation import Evaluator

from .conftest import manifest

X = torch.arange(10.0).view(5, 2)


class Features:
    def keep(self, layer, inputs, output):
        self.value = output

    __call__ = keep


class Case(Features):
    def __init__(self):
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(2, 2), nn.Dropout(), nn.Linear(2, 1))
        self.layer = self.net[0]
        self.features = Features()
        self.prepare()

    def prepare(self):
        pass

    def read(self, model):
        return self.features.value

    def evaluate(self, model):
        return {"output": model(X).sum().item(), "seen": self.read(model).sum().item()}


class BoundMethod(Case):
    def prepare(self):
        self.handle = self.layer.register_forward_hook(self.features.keep)


class CallableObject(Case):
    def prepare(self):
        self.layer.register_forward_hook(self.features)


class MethodOfTheProgram(Case):
    def prepare(self):
        self.lock = threading.Lock()
        self.features = self
        self.net.program = self
        self.layer.register_forward_hook(self.keep)


class AlsoHeldByTheModel(BoundMethod):
    def prepare(self):
        super().prepare()
        self.net.features = self.features

    def read(self, model):
        return model.features.value + self.features.value


class PartialWithNamespace(AlsoHeldByTheModel):
    def prepare(self):
        self.features = SimpleNamespace()
        self.net.features = self.features
        self.layer.register_forward_hook(partial(Features.keep, self.features))


class ClosureWithList(Case):
    def prepare(self):
        outputs = []
        self.outputs = outputs
        self.net.outputs = outputs
        self.layer.register_forward_hook(lambda layer, inputs, output: outputs.append(output))

    def read(self, model):
        return self.outputs[-1] + model.outputs[-1]


class SharedConfiguration(Case):
    def prepare(self):
        self.configuration = {"model": SimpleNamespace(weight=1.0)}
        self.net.configuration = self.configuration["model"]

    def read(self, model):
        self.configuration["model"].weight /= 2
        return torch.tensor(model.configuration.weight)


class RecorderWithSlots(Case):
    def prepare(self):
        self.features = type("Recorder", (), {"__slots__": ("value",), "keep": Features.keep})()
        self.net.features = self.features
        self.layer.register_forward_hook(self.features.keep)


class PartialWithAnArray(Case):
    def prepare(self):
        self.net.total = torch.zeros(1).numpy()
        hook = partial(lambda total, layer, inputs, output: total.fill(output.sum().item()), self.net.total)
        self.layer.register_forward_hook(hook)

    def read(self, model):
        return model.total


class KeyedByModule(Case):
    def prepare(self):
        self.outputs = {}
        for module in self.net.modules():
            module.register_forward_hook(lambda layer, inputs, output: self.outputs.update({layer: output}))

    def read(self, model):
        return self.outputs[model] + self.outputs[model[0]] + self.outputs[self.layer]


class AttributeOfTheLayer(Case):
    def prepare(self):
        self.features = self.layer
        self.layer.register_forward_hook(lambda layer, inputs, output: setattr(layer, "value", output))


class KeptParts(Case):
    def prepare(self):
        self.weight = self.layer.weight

    def read(self, model):
        return self.net(X) + self.layer(X) + self.weight.sum()


class BackwardHook(Case):
    def prepare(self):
        self.layer.register_full_backward_hook(self.features.keep)

    def read(self, model):
        with torch.enable_grad():
            model(X.clone().requires_grad_()).sum().backward()
        return self.features.value[0]


class RegisteredAndRemoved(Case):
    def evaluate(self, model):
        with self.layer.register_forward_hook(self.features):
            return super().evaluate(model)


class RegisteredOnce(Case):
    handle = None

    def evaluate(self, model):
        self.handle = self.handle or model[0].register_forward_hook(self.features)
        return super().evaluate(model)


class RemovedMeanwhile(Case):
    def prepare(self):
        self.handle = self.layer.register_forward_hook(lambda layer, inputs, output: 2 * output)

    def read(self, model):
        self.handle.remove()
        output = model(X)
        self.prepare()
        return output


class CopiedAndPickled(Case):
    def read(self, model):
        return copy.deepcopy(model)(X) + pickle.loads(pickle.dumps(model))(X)


def fill(model, value):
    for parameter in model.parameters():
        nn.init.constant_(parameter, value)


def create_evaluator(model, evaluate):
    """Return a function that evaluates the model with all parameters set to one value."""
    flat = FlatModel(model, "float32", 4096)
    evaluator = Evaluator(flat, evaluate, BackupSyncJob.model_validate(manifest()).spec)

    def run(value):
        section = torch.full((len(flat.moving()) // 4,), float(value)).numpy().tobytes()
        answer = evaluator.run(value, [section], None, lambda: None)
        return answer.error or answer.metrics

    return run


def training_gradients(model):
    torch.manual_seed(1)
    model.zero_grad()
    model(X[:3].clone().requires_grad_()).sum().backward()
    return [parameter.grad.tolist() for parameter in model.parameters()]


@pytest.mark.parametrize("case", [*Case.__subclasses__(), AlsoHeldByTheModel, PartialWithNamespace])
def test_metrics_are_those_of_plain_pytorch_and_training_is_unchanged(case):
    program = case()
    plain = case()
    run = create_evaluator(program.net, program.evaluate)
    gradients = training_gradients(program.net)
    for value in (1, 2, 3):
        fill(plain.net, value)
        assert run(value) == plain.evaluate(plain.net.eval())
        assert training_gradients(program.net) == gradients


@pytest.mark.parametrize("case", [BoundMethod, KeptParts, KeyedByModule, RegisteredOnce])
def test_references_also_work_once_the_model_cannot_be_copied(case):
    program = case()
    plain = case()
    run = create_evaluator(program.net, program.evaluate)
    program.net.lock = threading.Lock()
    for value in (1, 2):
        fill(plain.net, value)
        assert run(value) == plain.evaluate(plain.net.eval())


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        lambda layer: layer.half(),
        lambda layer: layer.weight.zero_(),
        lambda layer: layer.requires_grad_(False),
        lambda layer: prune.l1_unstructured(layer, "weight", 2),
        lambda layer: layer.register_forward_hook(lambda layer, inputs, output: 0 * output),
        parametrizations.weight_norm,
    ],
)
def test_a_change_to_the_model_reaches_neither_training_nor_the_next_evaluation(change, fails):
    program = ClosureWithList()
    outputs = []

    def evaluate(model):
        outputs.append(model(X).sum().item())
        change(program.layer)
        return {"value": 1 / (not fails)}

    run = create_evaluator(program.net, evaluate)
    gradients = training_gradients(program.net)
    for _ in range(2):
        assert ("ZeroDivisionError" in run(1)) is fails
    assert outputs == [105, 105]
    assert len(program.outputs) == 3  # the program holds this list too
    assert training_gradients(program.net) == gradients


def test_a_hook_that_every_evaluation_registers_is_called_once():
    def evaluate(model):
        calls.clear()
        model[0].register_forward_hook(lambda *_: calls.append(1))
        model(X)
        return {"calls": len(calls)}

    calls = []
    run = create_evaluator(Case().net, evaluate)
    assert [run(1) for _ in range(3)] == [{"calls": 1}] * 3


def test_a_model_that_evaluate_keeps_stays_as_it_was_evaluated():
    kept = []
    run = create_evaluator(Case().net, lambda model: kept.append(model) or {})
    run(1)
    run(2)
    assert [model(X).sum().item() for model in kept] == [105, 410]


def test_a_program_that_is_its_own_model_keeps_its_notes():
    class Both(nn.Linear):
        count = 0

        def evaluate(self, model):
            self.count += 1
            return {"count": self.count}

    program = Both(2, 1)
    run = create_evaluator(program, program.evaluate)
    assert [run(1), run(1)] == [{"count": 1}, {"count": 2}]
    assert program.training


@pytest.mark.parametrize("embedding_dtype", [torch.bfloat16, torch.float32])
def test_only_a_model_with_half_precision_parameters_is_evaluated_under_autocast(embedding_dtype):
    tokens = torch.arange(16)

    def evaluate(model):
        return {"loss": nn.functional.cross_entropy(model(tokens), tokens).item()}

    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(16, 8).to(embedding_dtype), nn.Linear(8, 16))
    with torch.autocast("cpu", torch.bfloat16, enabled=embedding_dtype is torch.bfloat16):
        expected = evaluate(model)
    document = manifest()
    document["spec"]["training"]["autocast"] = "bfloat16"
    flat = FlatModel(model, "float32", 4096)
    evaluator = Evaluator(flat, evaluate, BackupSyncJob.model_validate(document).spec)
    answer = evaluator.run(4, [bytes(flat.moving())], None, lambda: None)
    assert (answer.error, answer.metrics) == (None, expected)
