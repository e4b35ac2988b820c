"""Shards report gradients together, and the first worker uploads its model no faster than it is stored."""

import math

from backupsync.protocol.wire.messages import Hello, Initial
from backupsync.protocol.wire.shard_messages import Report
from backupsync_aggregator.shard.part import ReportBatching
from backupsync_aggregator.store.sharded import ShardedStore
from backupsync_worker.connection import shards

from .checked_training import CheckedTraining


def test_gradients_wait_until_the_delay_has_passed_or_the_nth_has_arrived():
    batching = ReportBatching(gradients=4, delay=2.0)
    assert batching.seconds_left(0, now=9.0) == math.inf
    assert batching.seconds_left(1, now=10.0) == 2.0
    assert batching.seconds_left(2, now=11.5) == 0.5
    assert batching.seconds_left(2, now=12.5) == 0.0
    batching.reported(2)
    assert batching.seconds_left(1, now=13.0) == 2.0
    assert batching.seconds_left(2, now=13.0) == 0.0
    batching.reported(2)
    assert batching.seconds_left(1, now=14.0) == 0.0, "one of the first four may have been refused"


def messages_of(job):
    """Return a list that collects what workers and shards send from now on."""
    sent, pause = [], job.network.on_sent
    job.network.on_sent = lambda client, message: (sent.append(message), pause(client, message))
    return sent


def test_batched_reports_train_the_same(monkeypatch):
    monkeypatch.setattr(ShardedStore, "_report_delay", lambda *_: 30.0)
    with CheckedTraining(workers=3).job as job:
        job.start().train(2)
        sent = messages_of(job)
        job.train(3)
        assert {len(one.gradients) for one in sent if isinstance(one, Report)} <= {0, 3}


def test_the_first_worker_waits_for_the_aggregator_between_chunks(monkeypatch):
    monkeypatch.setattr(shards, "_UPLOAD_WINDOW_BYTES", 4096)
    with CheckedTraining(workers=1).job as job:
        sent = messages_of(job)
        job.start().train(1)
        kinds = [type(one) for one in sent if isinstance(one, Hello | Initial)]
        assert kinds[kinds.index(Initial) :][:3] == [Initial, Hello, Initial]


def test_a_suspension_ends_the_upload_without_a_refusal(monkeypatch):
    monkeypatch.setattr(shards, "_UPLOAD_WINDOW_BYTES", 4096)
    with CheckedTraining(workers=1).job as job:
        sent = []

        def suspend_during_upload(_, message):
            sent.append(type(message))
            if isinstance(message, Initial) and not job.desired.suspend:
                job.desire(suspend=True)
                while not job.ended:
                    job.network.pause()

        job.network.on_sent = suspend_during_upload
        job.start_aggregator()
        for index in job.attempts:
            job.start_shard(index)
        job.exit_code(job.start_worker(0).name)
        job.network.run_for(0.2)
        assert (job.status.phase, job.status.refusals) == ("Suspended", ())
        assert sent.count(Initial) == 1
