"""The aggregator fixes a job's kind of order, and never mixes workers with different ones."""

import json

import pytest
from message_facts import mentions
from pydantic import ValidationError

from backupsync.protocol.wire.messages import Commit
from backupsync.spec import JobSpec
from backupsync.trace import Header
from backupsync_aggregator.round.data.job_order import JobOrder, choose_grouping


def commit(keyed=False):
    return Commit(1, 1, 0, 0, scale=1.0, examples=8, finite=True, norm=1.0, loss=1.0, keyed=keyed)


def resumed(order):
    return JobOrder({"iteration": 5, **order.saved()})


def test_a_new_job_lets_the_size_decide_also_after_its_first_checkpoint():
    order = JobOrder({})
    assert order.kind == resumed(order).kind == "by-size"


def test_a_keyed_first_gradient_fixes_that_order_and_has_it_stored():
    order = JobOrder({})
    assert all(order.take(commit(keyed)) for keyed in (True, False, True))
    assert order.saved() == {"order": "keyed"}
    assert order.kind == resumed(order).kind == "keyed"


def test_any_other_first_gradient_fixes_the_list_which_is_not_stored():
    order = JobOrder({})
    assert order.take(commit())
    assert order.saved() == {}
    assert order.kind == resumed(order).kind == "list"


def test_a_keyed_gradient_is_refused_once_another_has_fixed_the_list():
    order = JobOrder({})
    assert order.take(commit())
    assert not order.take(commit(keyed=True))
    assert order.kind == "list"


def grouped_spec(aggregation=None, **training):
    training = {"batchSize": 4, "optimizer": {"lr": 0.1}, "loader": {"groupByLength": True}} | training
    aggregation = {"workers": 7, "backupWorkers": 1} | (aggregation or {})
    spec = {"program": {"entrypoint": "train:Texts"}, "aggregation": aggregation, "training": training}
    return JobSpec.model_validate(spec)


@pytest.mark.parametrize(
    ("spec", "window"),
    [
        (grouped_spec(epochs=1), 3 * 8 * 4),
        (grouped_spec({"localSteps": 2}, epochs=1), 3 * 8 * 4 * 2),
        (grouped_spec(iterations=10_000), 3 * 8 * 4),
        (grouped_spec(iterations=8), 2 * 7 * 4),
        (grouped_spec({"mode": "Async", "backupWorkers": 0}, iterations=40), 10 * 4),
        (grouped_spec(examples=250), 60),
        (grouped_spec(examples=1), 4),
    ],
)
def test_a_window_has_three_steps_or_a_quarter_of_a_short_job(spec, window):
    assert choose_grouping(spec, {}, None) == (window, 4)


def test_a_job_keeps_its_windows_with_other_workers_and_another_batch_size():
    grouping = choose_grouping(grouped_spec(epochs=1), {}, None)
    progress = json.loads(json.dumps(JobOrder({}, grouping).saved()))
    header = Header(job="j", uid="u", manifest={}, started=0, initial_digest="", threads=1, grouping=grouping)
    changed = grouped_spec({"workers": 2}, epochs=1, batchSize=6)
    assert choose_grouping(changed, {}, None) != grouping
    assert choose_grouping(changed, progress, None) == choose_grouping(changed, {}, header) == grouping


def test_a_checkpoint_and_a_trace_keep_a_window_that_no_new_job_would_get():
    stored = (50 * 8 * 4, 4)
    spec = grouped_spec(epochs=1)
    header = Header(job="j", uid="u", manifest={}, started=0, initial_digest="", threads=1, grouping=stored)
    resumed_grouping = choose_grouping(spec, {"grouping": list(stored)}, None)
    assert resumed_grouping == choose_grouping(spec, {}, header) == stored
    assert JobOrder({}, resumed_grouping).saved()["grouping"] == list(stored)


def test_a_job_without_the_field_has_no_windows():
    assert choose_grouping(grouped_spec(epochs=1, loader={}), {}, None) is None


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"aggregation": {"workers": 1, "droppedBatches": "Discard"}}, "remove droppedBatches"),
        ({"program": {"script": "train.py", "ddp": True}}, "set it in the script"),
    ],
)
def test_jobs_that_cannot_group_refuse_the_field(changes, remedy):
    spec = grouped_spec(epochs=1).model_dump(by_alias=True, exclude_unset=True) | changes
    if "program" in changes:
        spec["training"] = {"loader": {"groupByLength": True}}
    with pytest.raises(ValidationError) as caught:
        JobSpec.model_validate(spec)
    assert mentions(str(caught.value), remedy)
