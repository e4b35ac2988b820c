"""The listing of an optimizer's parameter groups, and the warning about a rate that none of them takes."""

import pytest
from message_facts import mentions

from backupsync.protocol.wire.schema import Schema
from backupsync.spec import OptimizerSpec
from backupsync_aggregator.tensors.group_listing import (
    ListedGroup,
    listed_groups,
    summarize_groups,
    unused_rate,
)

STEM = {"match": ["stem*"], "lr": 0.001}
REST = {"match": ["*"], "lr": 0.01}
FROZEN = {"match": ["frozen"]}


@pytest.fixture
def schema(toys):
    trainable = (toys.entry(name, 2) for name in ("stem.weight", "stem.bias", "head"))
    return Schema((*trainable, toys.entry("frozen", 2, role="frozen")))


def optimizer(*groups):
    return OptimizerSpec.model_validate({"name": "SGD", "lr": 0.1, "groups": list(groups)})


def test_each_group_has_its_class_its_rate_and_its_trainable_tensors(schema):
    assert listed_groups(optimizer(STEM | {"name": "AdamW", "lr": "1e-3"}, FROZEN), schema) == [
        ("SGD", 0.1, ["head"]),
        ("AdamW", 0.001, ["stem.weight", "stem.bias"]),
        ("SGD", 0.1, []),
    ]
    assert [group.rate for group in listed_groups(optimizer(STEM, REST), schema)] == [0.001, 0.01]


@pytest.mark.parametrize(
    ("groups", "is_unused"),
    [
        ([], False),
        ([STEM], False),
        ([STEM, {"match": ["*"], "momentum": 0.9}], False),
        ([STEM, REST], True),
        ([FROZEN, STEM, REST], True),
    ],
)
def test_a_rate_that_no_trainable_tensor_takes_causes_a_warning(schema, groups, is_unused):
    warning = unused_rate(optimizer(*groups), schema)
    assert bool(warning) == is_unused
    assert not is_unused or mentions(warning.message, "spec.training.optimizer.lr", "0.1", "groups")


def test_the_summary_of_many_groups_with_long_names_fits_into_an_event():
    summary = summarize_groups([ListedGroup("AdamW", 1.23456e-5, ["t" * 100] * 1000)] * 1000)
    assert len(summary.encode()) <= 1024
    assert mentions(summary, "994 more", "backupsync logs")
