"""Parameters mapped from the aggregator's memory: every view shows the most recently loaded version."""

import pytest
import torch
from torch import nn

from backupsync.protocol.wire.shared_memory import ReadOnlyMapping, SharedMemory, map_readable
from backupsync_worker.tensors.flat_model import FlatModel


class Publisher:
    """An aggregator's memory for the parameters of `model`."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.flat = model, FlatModel(model, "float32", 4096)
        self.size = len(self.flat.initial()[0])
        self.memory = [SharedMemory(self.size) for _ in range(2)]
        self.mappings: list[ReadOnlyMapping] = [map_readable(memory.region) for memory in self.memory]

    def load(self, value: float, where: int = 0) -> None:
        """Set all tensors to `value`."""
        self.memory[where].data[:] = torch.full((self.size // 4,), value).numpy().tobytes()
        self.flat.load("moving", self.mappings[where])


@pytest.fixture
def publisher() -> Publisher:
    return Publisher(nn.Sequential(nn.Linear(700, 9), nn.BatchNorm1d(9, affine=False)))


def values(tensor: torch.Tensor) -> set[float]:
    return set(tensor.detach().flatten().tolist())


def test_parameters_have_the_values_of_the_version_loaded_last(publisher):
    before = list(publisher.model.parameters())
    for value, where in ((1.0, 0), (2.0, 1), (3.0, 0), (4.0, 0)):
        publisher.load(value, where)
        assert [values(parameter) for parameter in publisher.model.parameters()] == [{value}] * 2
        assert values(publisher.model[1].running_mean) == {value}
    assert all(a is b for a, b in zip(before, publisher.model.parameters(), strict=True))


@pytest.mark.parametrize("early", [True, False])
def test_a_view_of_a_parameter_shows_the_new_values(publisher, early):
    weight = publisher.model[0].weight
    kept = [weight.detach()[:3], weight.detach().numpy()] if early else []
    publisher.load(1.0)
    kept += [weight.data[3:], weight.detach().numpy()]
    publisher.load(2.0, 1)
    for view in kept:
        assert values(torch.as_tensor(view)) == {2.0}


def test_a_parameter_in_an_array_of_the_program_stays_there():
    model, array = nn.Linear(4, 1, bias=False), torch.zeros(1, 4).numpy().copy()
    model.weight = nn.Parameter(torch.from_numpy(array))
    Publisher(model).load(5.0)
    assert array.tolist() == [[5.0] * 4]


def test_where_memory_cannot_be_mapped_parameters_are_copied(publisher, monkeypatch):
    publisher.load(1.0)
    monkeypatch.setattr(ReadOnlyMapping, "map_at", lambda *_: (_ for _ in ()).throw(OSError("no room")))
    publisher.load(2.0, 1)
    assert values(publisher.model[0].weight) == {2.0}
    monkeypatch.undo()
    publisher.load(3.0, 1)
    assert values(publisher.model[0].weight) == {3.0}


def test_only_a_parameter_without_views_is_moved(publisher):
    weight, bias = publisher.model[0].weight, publisher.model[0].bias
    before, kept = (weight.data_ptr(), bias.data_ptr()), bias.detach()[:1]
    publisher.load(1.0)
    assert weight.data_ptr() != before[0]
    assert bias.data_ptr() == before[1] == kept.data_ptr()


@pytest.mark.parametrize("where", [0, 1])
def test_the_programs_writes_are_private_and_end_with_the_next_version(publisher, where):
    publisher.load(3.0)
    with torch.no_grad():
        publisher.model[0].weight[-1].clamp_(max=1.0)
    assert values(publisher.model[0].weight) == {1.0, 3.0}
    assert publisher.memory[0].data[:4] == torch.tensor(3.0).numpy().tobytes()
    publisher.load(4.0, where)
    assert values(publisher.model[0].weight) == {4.0}


def test_a_parameter_whose_memory_the_program_has_changed_is_copied_and_the_others_stay(publisher):
    publisher.load(1.0)
    weight, bias = publisher.model[0].weight, publisher.model[0].bias
    kept = bias.data_ptr()
    weight.data = weight.data.clamp(max=0.5)
    for value, where in ((2.0, 1), (3.0, 0)):
        publisher.load(value, where)
        assert values(weight) == values(bias) == {value}
    assert bias.data_ptr() == kept


def test_a_saved_parameter_is_saved_alone(publisher, tmp_path):
    publisher.load(1.0)
    torch.save(publisher.model[0].bias, tmp_path / "bias.pt")
    assert (tmp_path / "bias.pt").stat().st_size < 4096


def test_gradients_are_those_of_parameters_that_were_sent(publisher):
    inputs = torch.randn(5, 700, generator=torch.Generator().manual_seed(0))
    found = []
    for load in (
        lambda: publisher.load(0.5),
        lambda: publisher.flat.load("moving", bytes(publisher.memory[0].data)),
    ):
        load()
        publisher.model.zero_grad()
        publisher.model(inputs).square().sum().backward()
        found.append([parameter.grad.clone() for parameter in publisher.model.parameters()])
    assert all(torch.equal(a, b) for a, b in zip(*found, strict=True))


@pytest.mark.parametrize("shared", [True, False])
def test_a_graph_kept_from_older_parameters_is_refused_as_torch_refuses_it(publisher, shared):
    model = nn.Sequential(publisher.model[0], nn.Tanh(), nn.Linear(9, 1))
    publisher = Publisher(model)
    publisher.load(1.0)
    kept = model(torch.ones(2, 700)).sum()
    publisher.load(2.0, 1) if shared else publisher.flat.load("moving", bytes(publisher.memory[0].data))
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        kept.backward()


def test_a_parameter_keeps_its_strides_when_it_moves():
    model = nn.Conv2d(4, 4, kernel_size=1).to(memory_format=torch.channels_last)
    strides = model.weight.stride()
    assert strides != torch.empty(model.weight.shape).stride()  # of the two dimensions with one element
    publisher = Publisher(model)
    publisher.load(1.0)
    assert model.weight.stride() == strides


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.Conv2d(4, 4, 3).to(memory_format=torch.channels_last),
        pytest.param(
            lambda: torch.jit.script(nn.Linear(4, 4)),
            marks=pytest.mark.skipif(
                not hasattr(torch.jit, "script"), reason="this torch has no TorchScript"
            ),
        ),
    ],
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_tensors_that_cannot_be_mapped_are_copied(make):
    model = make()
    publisher = Publisher(model)
    for value in (1.0, 2.0):
        publisher.load(value)
        assert values(model.weight) == values(model.bias) == {value}
