"""Tensors change their role during a job; the other state is kept, also across checkpoints."""

import pytest
import torch
from training_cases.one_process_job import to_schema

from backupsync.protocol.wire.schema import Schema, union
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.model_change_migration import migrate_roles

from .gradients import joined, weighted

ADAM = {"name": "AdamW", "lr": 0.01}


def schema_of(toys, body="frozen", head="trainable", scale=1) -> Schema:
    return Schema(
        (
            toys.entry("body", 3, role=body),
            toys.entry("head", 2, role=head),
            toys.entry("scale", scale, role="buffer"),
        )
    )


def job(toys, **training):
    spec = toys.spec(optimizer=ADAM, **training)
    state = toys.state(schema_of(toys), spec, head=torch.ones(2), scale=torch.ones(1))
    for gradients in (
        toys.gradients(state.schema, 2, seed, buffers=toys.buffers(state.schema)) for seed in (1, 2)
    ):
        state.apply(gradients, state.updates * 8)
    return state, spec


@pytest.mark.parametrize("ema", [None, 0.9])
def test_an_unfrozen_parameter_is_trained_and_the_others_continue(toys, ema):
    state, _ = job(toys, emaDecay=ema) if ema else job(toys)
    larger = migrate_roles(state, schema_of(toys, body="trainable"))
    gradient = torch.tensor([0.5, -0.5, 1.0, 1.0, 1.0])  # in reverse: head, then body
    before = state.apply([weighted(gradient[:2], buffers=toys.buffers(state.schema))], 16)
    after = larger.apply([weighted(gradient, buffers=toys.buffers(larger.schema))], 16)
    assert before == after
    one, other = toys.values(state.schema, state.published()), toys.values(larger.schema, larger.published())
    assert torch.equal(one["head"], other["head"])
    assert (other["body"] < 0).all()
    assert larger.averaged is (ema is not None)


def test_a_job_resumes_bit_for_bit_after_roles_changed(toys, tmp_path):
    state, spec = job(toys)
    first = state.schema
    state = migrate_roles(
        migrate_roles(state, schema_of(toys, body="written")), schema_of(toys, "trained-and-written")
    )
    directory = CheckpointDirectory(tmp_path, 2)
    directory.claim(1, "test")
    directory.save(2, state, {})
    again = directory.load_newest(spec).model_state
    assert again.knows(first)
    assert again.knows(state.schema)
    assert not again.knows(schema_of(toys, head="frozen", body="trainable"))
    data = toys.buffers(state.schema, body=torch.tensor([torch.nan, 3.0, torch.nan]), scale=torch.ones(1))
    for each in (state, again):
        each.apply([weighted(torch.ones(5), buffers=data)], 16)
    assert state.digest() == again.digest()
    assert toys.values(state.schema, state.published())["body"][1] == pytest.approx(3.0, abs=0.05)


def test_a_gradient_in_the_earlier_layout_is_converted(toys):
    old, new = schema_of(toys), schema_of(toys, body="trained-and-written", scale=2)
    own = torch.full((16,), 7.0).view(torch.uint8)
    sent = weighted(torch.tensor([1.0, 2.0]), buffers=toys.buffers(old, scale=torch.ones(1)))
    found = to_schema(sent, old, new, own)
    assert joined(found).tolist() == [1.0, 2.0, 0.0, 0.0, 0.0]
    assert found.absent == (0,)
    values = torch.frombuffer(bytearray(found.buffers), dtype=torch.float32)
    assert values[:2].tolist() == [7.0, 7.0]
    assert values[16:19].isnan().all()


def test_role_changes_give_the_same_schema_in_any_order(toys):
    unfrozen, written = schema_of(toys, body="trainable"), schema_of(toys, body="written")
    assert union(unfrozen, written) == union(written, unfrozen) == schema_of(toys, body="trained-and-written")
    assert union(unfrozen, schema_of(toys)) == unfrozen
    with pytest.raises(ValueError, match="'head' is"):
        union(
            unfrozen,
            Schema((toys.entry("body", 3), toys.entry("head", 9), toys.entry("scale", 1, role="buffer"))),
        )
