"""The encodings of gradients and parameter deltas."""

import hashlib

import numpy as np
import pytest

from backupsync.protocol.wire.messages import Parameters, TensorEntry
from backupsync.protocol.wire.quantization import (
    apply_delta,
    decode_gradient,
    encode_delta,
    encode_gradient,
    pack,
    piece_sizes,
    unpack,
)
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import WireSpec
from backupsync_aggregator.tensors.compression import QuantizedParameters
from backupsync_worker.connection.inbox import Section

INT8 = WireSpec(compression="Int8")


def drawn(count, seed=0):
    return np.random.default_rng(seed).standard_normal(count, np.float32)


def companded(values, seed, sizes=None):
    sizes = sizes or [len(values)]
    payload = encode_gradient(INT8, values.tobytes(), sizes, (seed,))
    return np.frombuffer(decode_gradient(INT8, payload, sizes), np.float32)


@pytest.mark.parametrize(
    ("ratio", "noise", "bias"), [(0.5, 0.04, 0.003), (1e-3, 0.2, 0.01), (1e-6, 1.5, 0.1)]
)
def test_a_small_gradient_beside_a_large_one_has_little_noise_and_bias(ratio, noise, bias):
    values = np.float32([-1, ratio, -ratio, 0])
    relative = np.array([companded(values, seed) for seed in range(1000)]) / np.float32(
        [-1, ratio, -ratio, 1]
    )
    assert np.abs(relative[:, :3] - 1).max() < noise
    assert np.abs(relative[:, :3].mean(axis=0) - 1).max() < bias
    assert not relative[:, 3].any()


def test_the_rounding_errors_of_two_workers_are_independent():
    values = drawn(200_000)
    first, second = (companded(values, seed) - values for seed in (1, 2))
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.02


@pytest.mark.parametrize("magnitude", [1e-30, 1, 1e30])
def test_each_piece_of_a_gradient_has_its_own_scales(magnitude):
    sizes = (5, 70_001, 256)
    scales = np.repeat(np.float32([1e6, 1e-6, 1]), sizes) * np.float32(magnitude)
    values = drawn(sum(sizes))
    assert np.abs(companded(values * scales, 0, sizes) / scales - values).max() < 0.15


@pytest.mark.parametrize("bad", [np.nan, -np.nan, np.inf, -np.inf])
def test_a_gradient_that_is_not_finite_stays_so(bad):
    assert not np.isfinite(companded(np.float32([1, bad]), 0)[1])


@pytest.mark.parametrize(("compression", "length"), [(None, 1200), ("BFloat16", 600), ("Int8", 312)])
def test_a_gradient_of_another_length_is_refused(compression, length):
    wire = WireSpec(compression=compression)
    assert not any(decode_gradient(wire, bytes(length), (10, 290)))
    with pytest.raises(ValueError, match=rf"{length} bytes.*wrong length"):
        decode_gradient(wire, bytes(length), (10, 291))


def test_the_bits_that_replays_depend_on_never_change():
    values = (np.arange(70_300, dtype=np.float32) * 7919 % 1009 - 500) / np.float32(37)
    before, sizes = np.ones_like(values).tobytes(), (70_001, 299)
    found = {
        "companded": companded(values, 1, sizes),
    } | {
        form: apply_delta(before, encode_delta(before, values.tobytes(), form), form)
        for form in ("change", "bfloat16")
    }
    assert {name: hashlib.sha256(data).hexdigest()[:12] for name, data in found.items()} == {
        "companded": "81a603a7f514",
        "change": "8052a2d3434e",
        "bfloat16": "5b33d88e0110",
    }


@pytest.mark.parametrize("count", [1, 255, 256, 257, 1000])
def test_a_delta_is_rounded_to_the_nearest_level(count):
    values = drawn(count)
    level = np.abs(values).max() / 127
    assert np.abs(unpack(pack(values)) - values).max() <= 0.501 * level


def test_zeros_and_non_finite_values_are_preserved():
    assert not unpack(pack(np.zeros(300, np.float32))).any()
    for bad in (np.nan, np.inf):
        assert not np.isfinite(unpack(pack(np.array([1, bad], np.float32)))).all()


@pytest.mark.parametrize("size", [1, 4, 261, 264])
def test_an_invalid_payload_length_is_refused(size):
    with pytest.raises(ValueError, match="not a valid length"):
        unpack(bytes(size))


@pytest.mark.parametrize("every", [1, 3, 4])
@pytest.mark.parametrize("code", ["change", "bfloat16"])
def test_a_worker_has_the_aggregators_bits_however_rarely_it_syncs_and_errors_do_not_accumulate(every, code):
    schema = Schema(
        (TensorEntry("w", "float32", (2000,), "trainable"), TensorEntry("b", "float32", (16,), "buffer"))
    )
    exact = drawn(2016)
    ours, theirs = QuantizedParameters(schema, 4096, exact.tobytes(), code), Section(exact.nbytes)
    for iteration in range(120):
        if not iteration % every:
            versions = ours.versions(every if iteration else None)
            for number, version in enumerate(versions, iteration - len(versions) + 1):
                for offset, data, form in version:
                    theirs.take(Parameters(1, number, "moving", offset, exact.nbytes, form=form), data)
            assert b"".join(theirs.parts_of(iteration)) == ours.section()
        exact += drawn(2016, iteration)
        ours.follow(exact.tobytes())
    error = np.abs(np.frombuffer(ours.section(), np.float32) - exact)
    assert 0 < error.max() < 5 / 127 / 2
    assert not error[2000:].any()


@pytest.mark.parametrize(
    ("begin", "end", "sizes"), [(0, 1100, (4, 516, 580)), (4, 516, (512,)), (100, 400, (160, 140))]
)
def test_a_piece_ends_only_where_a_block_would_span_two_tensors(begin, end, sizes):
    assert piece_sizes(begin, end, [0, 4, 260, 516, 520, 1100]) == sizes


def test_a_tensor_with_small_values_keeps_its_own_scale_in_a_gradient():
    values = np.concatenate([drawn(5), 1e-6 * drawn(300, 1)])
    payload = encode_gradient(INT8, values.tobytes(), (5, 300), (0,))
    assert np.abs(companded(values, 0, (5, 300)) - values)[5:].max() < 2e-7
    with pytest.raises(ValueError, match=r"wrong length.*306 Int8.* 2 tensors"):
        decode_gradient(INT8, payload, (5, 301))


def test_a_tensor_with_small_changes_keeps_its_own_scale():
    schema = Schema(tuple(TensorEntry(name, "float32", (16,), "trainable") for name in ("large", "small")))
    exact = np.zeros(32, np.float32)
    ours, theirs = QuantizedParameters(schema, 4096, exact.tobytes()), Section(exact.nbytes)
    for iteration in range(4):
        for offset, data, form in ours.versions(1 if iteration else None)[0]:
            theirs.take(Parameters(1, iteration, "moving", offset, exact.nbytes, form=form), data)
        before = np.frombuffer(b"".join(theirs.parts_of(iteration)), np.float32)
        assert before.tobytes() == ours.section()
        exact += np.concatenate([drawn(16, iteration), 1e-6 * drawn(16)])
        ours.follow(exact.tobytes())
        now = np.frombuffer(ours.section(), np.float32)
        assert np.abs(now - exact)[16:].max() < 1e-7
