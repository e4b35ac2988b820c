"""Tensors and arrays that share memory in a dataset also share it in a loader process and in a copy."""

import array

import numpy as np
import pytest
import torch
from training_cases.changing_datasets import EXAMPLES, Record, RecordOfModule, train_epoch

from backupsync_worker.data.dataset_copy import read_copy
from backupsync_worker.data.pickling import SharedPickle, load_payload


class Marked(torch.Tensor):
    pass


def sent(value):
    shared = SharedPickle(value)
    return load_payload(shared.payload)


def copied(value):
    copy = read_copy(value, list)
    assert copy[0] is not value[0]
    return copy


def sent_bytes(value):
    payload = SharedPickle(value).payload
    return len(payload.data) + sum(place.size for place in payload.places)


def read_only(view):
    view.flags.writeable = False
    return view


VIEWS = {
    "element": lambda base: base[1, 2],
    "column": lambda base: base[:, 2],
    "transposed": lambda base: base.T,
    "expanded": lambda base: base[1].expand(5, -1),
    "other dtype": lambda base: base.view(torch.bfloat16)[:, 1::2],
    "parameter": lambda base: torch.nn.Parameter(base[1]),
    "requires_grad": lambda base: base[1].requires_grad_(),
    "subclass": lambda base: base[1].as_subclass(Marked),
    "conjugate": lambda base: base.view(torch.complex64).conj(),
    "numpy()": lambda base: base.numpy(),
    "reversed array": lambda base: base.numpy()[::-1, ::-2],
    "read-only array": lambda base: read_only(base.numpy()[1]),
    "record array": lambda base: base.numpy().view("f4,f4").view(np.recarray),
    "from_numpy": lambda base: torch.from_numpy(base.numpy()[1:]),
}


@pytest.mark.parametrize("copy_of", [sent, copied])
@pytest.mark.parametrize("view_of", VIEWS.values(), ids=VIEWS)
def test_a_write_to_a_tensor_shows_in_its_view(view_of, copy_of):
    base = torch.arange(12.0).view(3, 4)
    view = view_of(base)
    new_view, new_base = copy_of([view, base])
    assert (type(new_view), new_view.dtype, new_view.tolist()) == (type(view), view.dtype, view.tolist())
    new_base += 100
    assert base.max() == 11
    assert new_view.tolist() == view_of(base + 100).tolist()


def test_a_view_stays_read_only():
    base = np.zeros(4)
    assert [part.flags.writeable for part in sent([base, read_only(base[1:])])] == [True, False]


@pytest.mark.parametrize("copy_of", [sent, copied])
@pytest.mark.parametrize("frombuffer", [(np.frombuffer, np.uint8), (torch.frombuffer, torch.uint8)])
@pytest.mark.parametrize("buffer", [bytearray(4), array.array("B", bytes(4))], ids=["bytearray", "array"])
def test_a_write_to_a_buffer_shows_in_its_view(buffer, frombuffer, copy_of):
    function, dtype = frombuffer
    view, new_buffer = copy_of([function(buffer, dtype=dtype)[1:], buffer])
    new_buffer[2] = 7
    assert view.tolist() == [0, 7, 0]


@pytest.mark.parametrize("seed", range(4))
def test_any_slices_share_exactly_the_elements_that_they_shared_before(seed):
    random = np.random.default_rng(seed)

    def any_slice(size):
        start, stop = sorted(random.choice(size + 1, 2, replace=False))
        return slice(start, stop, random.choice([1, 2, 5]))

    for _ in range(40):
        base = np.arange(6 * 7 * 8, dtype=np.int32).reshape(6, 7, 8)
        sources = [base, base[::-1], base.T, base.reshape(4, 6, 14), base.view(np.uint8), base.view(np.int64)]
        chosen = [sources[index] for index in random.choice(len(sources), 3)]
        views = [source[tuple(map(any_slice, source.shape))] for source in chosen]
        copies = sent(views)
        for number, (view, copy) in enumerate(zip(views, copies, strict=True)):
            assert copy.flags.aligned
            view += number + 1
            copy += number + 1
        assert [copy.tolist() for copy in copies] == [view.tolist() for view in views]


@pytest.mark.parametrize(
    "parts_of",
    [
        lambda huge: [huge[5]],
        lambda huge: [huge[0], huge[-1]],
        lambda huge: [huge[5], huge[5, 1:]],
        lambda huge: [huge[:, 0], huge[:, -1]],
        lambda huge: [huge[:, 3], huge[:, 3].numpy(), huge[:9, 3:5]],
        lambda huge: [huge.view(4, 250, 1000)[..., 0], huge.view(4, 250, 1000)[..., 1]],
    ],
    ids=["row", "distant rows", "row and its view", "columns", "column and its views", "channels"],
)
def test_slices_do_not_take_the_rest_of_their_tensor_along(parts_of):
    parts = parts_of(torch.zeros(1000, 1000))
    assert sent_bytes(parts) < 1000 + sum(part.nbytes for part in parts)


def test_sliding_windows_are_sent_as_the_memory_under_them():
    tokens = torch.arange(1000)
    assert sent_bytes(tokens.unfold(0, 100, 1)) < 1000 + tokens.nbytes


def test_a_large_tensor_and_its_view_are_in_shared_memory_once_and_sent_again_only_after_a_change():
    base = torch.zeros(1 << 20)
    dataset = [base, base[1:].numpy()]
    first = SharedPickle(dataset)
    assert [place.size for place in first.payload.places] == [base.nbytes]
    new_base, view = load_payload(first.payload)
    new_base[1] = 7
    assert view[0] == 7
    assert SharedPickle(dataset, earlier=first).payload == first.payload
    base[1] = 1
    assert SharedPickle(dataset, earlier=first).payload != first.payload


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Record, RecordOfModule])
def test_a_loader_process_reads_each_example_through_a_view(kind):
    values, _ = train_epoch(kind, loader_processes=1, workers=1)
    assert values == {index: index for index in range(EXAMPLES)}
