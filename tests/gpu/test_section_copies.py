"""Sections travel between host and GPU in a few large buffers, whatever the model's tensors look like."""

import copy

import pytest
import torch
from torch import nn
from torch_calls import CallCounter

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.tensor_memory import slot_view
from backupsync_worker.tensors.transfer import Region, download, upload


def varied() -> nn.Module:
    """Mixed dtypes, odd sizes, an empty tensor, a scalar and channels-last weights."""
    model = nn.Sequential(nn.Conv2d(3, 70, 3), nn.BatchNorm2d(70), nn.Linear(33, 7).bfloat16())
    model.append(nn.Linear(301, 129).requires_grad_(False))
    model.append(nn.Conv2d(65, 64, 3).requires_grad_(False))
    model.register_buffer("mask", torch.rand(13) > 0.5)
    model.register_buffer("empty", torch.zeros(0))
    return model.to(memory_format=torch.channels_last)


@pytest.mark.parametrize(
    "devices", [("cuda:0", "cuda:0"), ("cuda:1", "cuda:1"), ("cuda:1", "cuda:0"), ("cuda", "cpu")]
)
def test_sections_equal_those_on_the_cpu(devices, request):
    if "cuda:1" in devices:
        request.getfixturevalue("two_gpus")
    source, target = varied(), varied().to(devices[0])
    target[1].to(devices[1])
    expected = FlatModel(source, "float32", 4096)
    flat = FlatModel(target, "float32", 4096)
    flat.load("frozen", expected.frozen())
    flat.load("moving", expected.moving())
    assert flat.initial() == expected.initial()
    for name, tensor in source.state_dict().items():
        assert torch.equal(target.state_dict()[name].cpu(), tensor), name


def test_the_first_parameters_of_another_gpu_are_complete_and_leave_gpu_0_alone(two_gpus, mock_cuda):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    expected = FlatModel(copy.deepcopy(model), "float32", 4096).initial()
    flat = FlatModel(model.to("cuda:1"), "float32", 4096)
    mock_cuda.busy(0.05, torch.device("cuda:1"))
    assert flat.initial() == expected


def test_synchronize_waits_for_the_models_gpu_and_not_the_current_one(two_gpus, mock_cuda):
    flat = FlatModel(nn.Linear(4, 4).to("cuda:1"), "float32", 4096)
    copied = torch.ones(4, device="cuda:1").to("cpu", non_blocking=True).zero_()
    flat.synchronize()
    assert copied.sum() == 4


def test_many_small_tensors_need_one_copy_each_way(mock_cuda):
    layers = [layer for _ in range(20) for layer in (nn.Linear(16, 16), nn.BatchNorm1d(16))]
    flat = FlatModel(nn.Sequential(*layers).cuda(), "float32", 4096)
    moving = flat.moving()
    for _ in range(2):  # the first two mini-batches get a full check for writes
        flat.changes.settle(())
    with mock_cuda.counting() as loading:
        flat.load("moving", moving)
    with mock_cuda.counting() as reading:
        flat.buffers()
    assert (loading["to_device"], loading["waits"]) == (1, 0)
    assert (reading["to_host"], reading["waits"]) == (1, 1)


def test_a_large_tensor_is_never_pinned_as_a_whole(mock_cuda):
    values = torch.arange(2**20, dtype=torch.float32)
    target = torch.empty_like(values, device="cuda")
    mock_cuda.busy(0.5)  # the host gets ahead of the GPU, whose copies hold their pinned buffers
    with mock_cuda.counting() as counted:
        upload(ChunkedArray([values.view(torch.uint8).numpy()]), [Region(target, 0, torch.float32)], 100_000)
    assert counted["pinned"] <= values.nbytes / 8
    back = torch.zeros(values.nbytes, dtype=torch.uint8)
    download([Region(target, 0, torch.float32)], back, 100_000)
    assert torch.equal(back.view(torch.float32), values)


@pytest.mark.parametrize("written", [None, "0.weight", "1.weight"])
def test_a_full_check_finds_a_single_written_value_and_copies_back_nothing_else(mock_cuda, written):
    model = nn.Sequential(nn.Linear(300, 300).requires_grad_(False), nn.Linear(300, 300)).cuda()
    flat = FlatModel(model, "float32", 4096)
    moving, frozen = flat.initial()
    flat.load("frozen", frozen)
    flat.load("moving", moving)
    if written:
        model.get_parameter(written).data[200, 7] += 1  # neither a version counter nor a sample shows it
    with mock_cuda.counting() as counted:
        flat.changes.settle(())
    found = [entry.name for entry in flat.schema.entries if "written" in entry.role]
    assert found == [written] * bool(written)
    assert counted["to_host_bytes"] < model[0].weight.nbytes * (len(found) + 0.1)


def test_a_teacher_is_copied_back_once_with_nan_for_its_unchanged_values(mock_cuda):
    student = nn.Sequential(*(nn.Sequential(nn.Linear(256, 256), nn.BatchNorm1d(256)) for _ in range(8)))
    teacher = copy.deepcopy(student).requires_grad_(False)
    model = nn.ModuleDict({"student": student, "teacher": teacher}).cuda()
    flat = FlatModel(model, "float32", 4096)
    flat.load("frozen", flat.frozen())
    for parameter in teacher.parameters():
        parameter.add_(1)
    flat.changes.settle(())  # finds that the teacher is written
    flat.load("moving", flat.moving())
    weight = model.teacher[3][0].weight
    weight[5] += 1
    with mock_cuda.counting() as counted:
        sent = torch.frombuffer(bytearray(flat.buffers()), dtype=torch.uint8)
    assert counted["to_host"] == 1
    assert counted["to_host_bytes"] <= len(sent)
    expected = torch.full((256, 256), torch.nan)
    expected[5] = weight[5].cpu()
    (slot,) = (slot for slot in flat.schema.buffer_section if slot.entry.name == "teacher.3.0.weight")
    torch.testing.assert_close(slot_view(sent, slot), expected, rtol=0, atol=0, equal_nan=True)


def test_large_buffers_are_copied_back_only_if_one_has_changed(mock_cuda):
    model = nn.Linear(4, 4)
    model.register_buffer("table", torch.zeros(1 << 18))
    flat = FlatModel(model.cuda(), "float32", 4096)
    flat.load("moving", flat.moving())
    with mock_cuda.counting() as counted:
        assert flat.buffers() is None
    assert counted["to_host_bytes"] < 100
    model.table.data[-1] = 1
    assert flat.buffers() == model.table.cpu().numpy().tobytes()


def test_a_step_makes_two_torch_calls_per_loaded_tensor_and_none_per_sent_buffer(mock_cuda):
    def calls(layers: int) -> int:
        flat = FlatModel(nn.Sequential(*(nn.BatchNorm1d(16) for _ in range(layers))).cuda(), "float32", 4096)
        moving = flat.moving()
        for _ in range(2):  # the first two mini-batches get a full check for writes
            flat.changes.settle(())
            flat.buffers()
        with CallCounter() as counter:
            flat.load("moving", moving)
            flat.buffers()
        return counter.calls

    tensors_per_layer = 5
    assert calls(20) - calls(10) <= 2 * 10 * tensors_per_layer
