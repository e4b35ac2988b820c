"""The warning that a checkpoint takes longer than an eviction leaves for it."""

import itertools
import threading
import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from message_facts import mentions

from backupsync.protocol.control_api import LiveSettings
from backupsync.protocol.launch_config import PodGracePeriods
from backupsync_aggregator.checkpoints import saver
from backupsync_aggregator.checkpoints.grace_period import CheckpointTime, grace_warning
from backupsync_aggregator.control_server import Mailbox

from .running_aggregator import DEADLINE, desired
from .test_restarts_and_checkpoints import train

SUSPEND = "spec.runPolicy.suspendGraceSeconds"
AGGREGATOR = "spec.aggregator.template.spec.terminationGracePeriodSeconds"
SHARD = "spec.shard.template.spec.terminationGracePeriodSeconds"
ADAMW = {"iterations": 6, "optimizer": {"name": "AdamW", "lr": 0.1}}


def warning(seconds, suspend=60, **pods):
    return grace_warning(CheckpointTime(seconds), suspend, PodGracePeriods(**pods) if pods else None)


@pytest.mark.parametrize(
    ("settings", "available", "fields", "advised"),
    [
        ({"aggregator": 60}, 60, [SUSPEND, AGGREGATOR], 130),
        ({"aggregator": 20}, 20, [AGGREGATOR], 60),
        ({"aggregator": 60, "suspend": 300}, 60, [AGGREGATOR], 300),
        ({"aggregator": 60, "shard": 60}, 40, [SUSPEND, AGGREGATOR], 90),
        ({"aggregator": 60, "shard": 30, "shard_from_template": True}, 10, [SHARD], 60),
    ],
)
def test_the_shortest_period_counts_and_the_advice_names_its_field(settings, available, fields, advised):
    assert warning(available, **settings) is None
    found = warning(available + 1, **settings)
    assert mentions(found.fact, f"{available + 1}.0 s", f"{available} s")
    assert f"set {' and '.join(fields)} to {advised}," in found.remedy
    assert warning(1.3 * (available + 1), advised, aggregator=advised, shard=advised) is None


@pytest.mark.parametrize("pods", [{}, {"aggregator": 600}])
def test_a_suspension_needs_no_warning_because_it_waits(pods):
    assert warning(500, **pods) is None


def test_shards_that_predate_an_edit_only_need_new_pods():
    assert "suspend and resume" in warning(45, suspend=90, aggregator=90, shard=60).remedy


@pytest.fixture
def writes_take_50_seconds(monkeypatch):
    clock = SimpleNamespace(perf_counter=itertools.count(0, 50).__next__, monotonic=time.monotonic)
    monkeypatch.setattr(saver, "time", clock)


def fact_in(status):
    return "".join(remark.fact for remark in status.remarks if remark.reason == "GracePeriodTooShort")


@pytest.mark.usefixtures("writes_take_50_seconds")
def test_checkpoint_0_gives_an_estimate_until_a_trained_one_is_timed(start, join, tmp_path):
    pods = PodGracePeriods(aggregator=55, shard=75)
    aggregator = start({"training": ADAMW}, checkpoint_directory=str(tmp_path / "out"), grace_periods=pods)
    peers = [join(aggregator, rank) for rank in range(2)]
    assert mentions(fact_in(aggregator.until_status(fact_in, "the warning")), "about", "55 s")
    train(peers, 1)
    assert not fact_in(aggregator.until_status(lambda s: s.checkpoint_iteration == 1, "a checkpoint"))

    edited = LiveSettings(window_iterations=50, window_seconds=30, suspend_grace_seconds=90)
    aggregator.post_desired(desired(generation=2, settings=edited))
    assert mentions(fact_in(aggregator.until_status(fact_in, "the warning")), "takes 50.0 s", "45 s")


@pytest.mark.usefixtures("writes_take_50_seconds")
def test_checkpoint_0_of_a_warm_start_already_has_the_optimizers_state(start, join, tmp_path):
    earlier = start({"training": ADAMW}, checkpoint_directory=str(tmp_path / "earlier"), trace_file=None)
    train([join(earlier, rank) for rank in range(2)], 1)
    earlier.until_status(lambda s: s.checkpoint_iteration == 1, "a checkpoint")
    warm = {"training": ADAMW, "checkpoint": {"from": {"path": str(tmp_path / "earlier")}}}
    aggregator = start(
        warm, checkpoint_directory=str(tmp_path / "out"), grace_periods=PodGracePeriods(aggregator=55)
    )
    join(aggregator)
    assert not fact_in(aggregator.until_status(lambda s: s.checkpoint_iteration == 0, "checkpoint 0"))


@pytest.mark.parametrize("request_", [{"suspend": True}, {"stop": True}])
def test_the_status_shows_that_the_checkpoint_of_a_stop_is_being_written(
    start, join, tmp_path, monkeypatch, request_
):
    aggregator = start({"checkpoint": {"everyIterations": 100}}, checkpoint_directory=str(tmp_path / "out"))
    peers = [join(aggregator, rank) for rank in range(2)]
    train(peers, 1)
    assert not aggregator.until_status(lambda s: s.iteration == 1, "an update").is_saving
    has_begun = threading.Event()
    may_end = threading.Event()
    writing = Mailbox.writing

    @contextmanager
    def slowly(mailbox):
        with writing(mailbox):
            has_begun.set()
            may_end.wait(DEADLINE)
            yield

    monkeypatch.setattr(Mailbox, "writing", slowly)
    aggregator.post_desired(desired(generation=2, **request_))
    aggregator.until(has_begun.is_set, "the write")
    assert aggregator.status().is_saving
    may_end.set()
    ended = aggregator.until_status(lambda s: s.phase == "Suspended", "the suspension")
    assert (ended.is_saving, ended.checkpoint_iteration) == (False, 1)
