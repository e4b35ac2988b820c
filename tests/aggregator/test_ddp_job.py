"""The aggregator of a DDP job, with scripted ranks on real sockets."""

import pytest
import zmq
from message_facts import mentions
from sample_runs.ddp_traces import ddp_job

from backupsync import reasons
from backupsync.analysis.untrained import Untrained
from backupsync.protocol.control_api import JobOutcome, LiveSettings
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.protocol.wire.auth import peer_proof
from backupsync.protocol.wire.frames import decode, encode
from backupsync.protocol.wire.messages import PROTOCOL, Challenge, Refused
from backupsync.report import from_trace
from backupsync.runtime.exit_codes import Exit
from backupsync.trace import Summary, read_trace

from .running_aggregator import DEADLINE, KEY, UID, desired

SUCCEEDED = JobOutcome("Succeeded", reasons.COMPLETED)


class Rank:
    def __init__(self, context, aggregator, rank, attempt, key, protocol):
        self.socket = context.socket(zmq.DEALER)
        self.socket.rcvtimeo = int(DEADLINE * 1000)
        self.socket.connect(aggregator.launch.endpoint)
        self.send(hello := wire.RankHello(UID, rank, attempt, protocol, bytes(32)))
        self.send(wire.RankProof(peer_proof(key, hello, self.expect(Challenge))))
        self.answer = self.expect(wire.RankWelcome | Refused)

    def send(self, message):
        self.socket.send_multipart(encode(message))

    def expect(self, kind):
        while not isinstance(message := decode(self.socket.recv_multipart(), 0, wire.TO_RANK)[0], kind):
            pass
        return message


@pytest.fixture
def connect():
    context, made = zmq.Context(), []

    def ranks(aggregator, numbers=(0, 1, 2), attempt=1, key=KEY, protocol=PROTOCOL):
        made.extend(Rank(context, aggregator, rank, attempt, key, protocol) for rank in numbers)
        return made[-len(numbers) :]

    yield ranks
    context.destroy(linger=0)


@pytest.fixture
def serve(start):
    def begin(backups=1, state=None, policy=None, **launch):
        manifest = ddp_job(backups).model_dump(by_alias=True, mode="json")
        manifest["spec"]["aggregation"]["skipPolicy"] = policy
        return start(
            state=state or desired(workers=3 - backups, backups=backups), manifest=manifest, **launch
        )

    return begin


def train(aggregator, ranks, iterations):
    """Rank 2 is three times slower, and skips from the third iteration on."""
    before = aggregator.status().iteration
    for iteration in range(iterations):
        for number, rank in enumerate(ranks):
            forward, skipped = (0.3, iteration >= 2) if number == 2 else (0.1, False)
            backward = 0.0 if skipped else 2 * forward
            times = {"forward": forward, "backward": backward}
            rank.send(wire.Done(iteration=iteration, skipped=skipped, examples=4, is_counted=True, **times))
    return aggregator.until_status(lambda status: status.iteration == before + iterations, "the iterations")


def test_a_job_is_shown_and_traced_until_the_backend_sends_its_outcome(serve, connect, tmp_path):
    aggregator = serve()
    ranks = connect(aggregator, (0, 1))
    assert aggregator.until_status(lambda status: len(status.members) == 2, "two workers").phase == "Joining"
    ranks += connect(aggregator, (2,))
    status = train(aggregator, ranks, 20)
    assert (status.phase, status.skipped_ratio) == ("Training", 0.3)
    assert [member.skipped_ratio for member in status.members] == [0, 0, 0.9]
    assert aggregator.metric('backupsync_ddp_backward_passes_total{outcome="skipped",rank="2"}') == 18
    assert aggregator.metric("backupsync_ddp_saved_seconds") == pytest.approx(18 * 0.6)

    ranks[0].send(wire.Goodbye())
    ranks[1].socket.close(linger=0)
    left = ["Fenced", "Lost", "Live"]
    status = aggregator.until_status(lambda s: [m.state for m in s.members] == left, "two workers to leave")
    assert status.phase == "Training"

    aggregator.post_desired(desired(generation=2, outcome=SUCCEEDED))
    status = aggregator.until_status(lambda status: status.phase == "Succeeded", "the end")
    report = from_trace(read_trace(tmp_path / "trace.jsonl"))
    assert (report.outcome, report.iterations) == ("Succeeded", 20)
    assert report.remarks == list(status.remarks) == []
    assert report.ddp.untrained == status.untrained == Untrained(count=18 * 4, total=60 * 4)
    assert aggregator.stop() == 0


@pytest.mark.parametrize("balanced", [False, True])
def test_only_balanced_batches_have_a_size_and_a_share(serve, connect, tmp_path, balanced):
    aggregator = serve(backups=0)
    ranks = connect(aggregator)
    aggregator.until_status(lambda status: status.phase == "Training", "the workers")
    for rank, size in zip(ranks, (10, 10, 4), strict=True):
        done = wire.Done(iteration=0, forward=0.1, backward=0.2, examples=size, balanced_size=size * balanced)
        rank.send(done)
    status = aggregator.until_status(lambda status: status.iteration == 1, "the iteration")
    assert [one.batch_size for one in status.members] == ([10, 10, 4] if balanced else [None] * 3)
    aggregator.stop()
    shares = [line.share for line in read_trace(tmp_path / "trace.jsonl") if getattr(line, "share", None)]
    assert sorted(shares) == ([0.5, 1.25, 1.25] if balanced else [])


def test_the_aggregator_may_be_the_first_to_use_the_volume(serve, tmp_path):
    trace = tmp_path / "job" / ".backupsync" / "trace-epoch-1.jsonl"
    assert serve(trace_file=str(trace)).status().phase == "Joining"
    assert trace.exists()


def test_a_slow_machine_is_told_to_ask_and_may_skip(serve, connect):
    aggregator = serve()
    ranks = connect(aggregator)
    train(aggregator, ranks, 4)
    while not ranks[2].expect(wire.Pace).slow:
        pass
    for rank, forward in ((ranks[0], 0.1), (ranks[2], 0.3)):
        rank.send(wire.Ready(4, 0, forward, waits=True))
        assert rank.expect(wire.Decision).skip == (rank is ranks[2])


def test_a_warning_about_waiting_comes_early_and_has_its_total_at_the_end(serve, connect):
    aggregator = serve()
    ranks = connect(aggregator)
    for iterations, waited in ((range(6), "5 s"), (range(6, 21), "20 s")):
        for iteration in iterations:
            for rank in ranks:
                times = {"other": float(rank is ranks[2]), "forward": 0.1, "backward": 0.2}
                rank.send(
                    wire.Done(
                        iteration=iteration, waits=(wire.Wait("buffers", times["other"], "mean"),), **times
                    )
                )
        for rank in ranks if iterations.start else ():
            rank.send(wire.Goodbye())
        aggregator.until_status(
            lambda status, waited=waited: any(f"waited {waited} for" in one.fact for one in status.remarks),
            f"a wait of {waited}",
        )


def test_with_the_policy_iteration_time_a_late_rank_may_skip_without_asking(serve, connect):
    aggregator = serve(policy="IterationTime")
    ranks = connect(aggregator)
    train(aggregator, ranks, 3)
    for rank in ranks[:2]:
        rank.send(wire.Ready(3, 0, 0.1))
    assert ranks[2].expect(wire.Decision) == wire.Decision(3, 0, skip=True)


def test_a_rank_with_another_key_is_refused_and_reported(serve, connect):
    aggregator = serve()
    (rank,) = connect(aggregator, (0,), key=bytes(32))
    status = aggregator.until_status(lambda status: status.refusals, "the refusal")
    assert rank.answer.code == status.refusals[0].code == "wrong-key"
    assert not status.members


def test_restarted_workers_join_again_and_continue_the_counts(serve, connect):
    aggregator = serve()
    old_ranks = connect(aggregator)
    train(aggregator, old_ranks, 4)
    aggregator.post_desired(desired((0, 2), (1, 2), (2, 2), generation=2))
    aggregator.until_status(lambda status: status.phase == "Joining", "the restart")
    for rank in old_ranks:  # they train on until the step after which they stop
        rank.send(wire.Done(iteration=4))
    status = train(aggregator, connect(aggregator, attempt=2), 6)
    assert not status.refusals
    slow = status.members[2]
    assert (status.phase, slow.attempt, slow.commits, slow.skipped_ratio) == ("Training", 2, 6, 0.6)
    assert status.untrained == Untrained(count=6 * 4, total=30 * 4)


@pytest.mark.parametrize("name", ["trace.jsonl", "trace-epoch-{}.jsonl"], ids=["local", "cluster"])
def test_a_replacement_continues_a_compacted_trace(serve, connect, tmp_path, name):
    paths = [tmp_path / name.format(epoch) for epoch in (1, 2)]
    first = serve(trace_file=str(paths[0]), trace_limit=100_000)
    before = train(first, connect(first), 60)
    first.until_status(lambda status: status.remarks, "the compaction")
    first.stop()
    assert any(isinstance(line, Summary) for line in read_trace(paths[0]))

    second = serve(epoch=2, trace_file=str(paths[1]))
    for field in ("iteration", "examples", "skipped_ratio", "saved_seconds", "untrained"):
        assert getattr(second.status(), field) == getattr(before, field)
    train(second, connect(second), 10)
    second.stop()
    report = from_trace([line for path in dict.fromkeys(paths) for line in read_trace(path)])
    assert (report.iterations, report.resumes, report.resized_to) == (70, 1, None)
    assert [(worker.passes, worker.skipped) for worker in report.workers] == [(70, 0), (70, 0), (70, 66)]
    assert report.ddp.saved_seconds == pytest.approx(66 * 0.6)


@pytest.mark.parametrize("earlier", [None, "not a trace\n"])
def test_without_a_readable_trace_a_replacement_continues_where_the_backend_says(serve, tmp_path, earlier):
    if earlier:
        (tmp_path / "trace-epoch-1.jsonl").write_text(earlier)
    state = desired(continues_from=(50, 600))
    status = serve(
        epoch=2, begun=True, state=state, trace_file=str(tmp_path / "trace-epoch-2.jsonl")
    ).status()
    assert (status.iteration, status.examples) == (50, 600)
    assert "since the aggregator was replaced: 0" in status.untrained.describe()


@pytest.mark.parametrize(
    ("state", "phase"),
    [({"suspend": True}, "Suspended"), ({"outcome": JobOutcome("Failed", reasons.SCRIPT_FAILED)}, "Failed")],
)
def test_a_job_can_end_before_any_rank_connects(serve, tmp_path, state, phase):
    aggregator = serve(state=desired(**state))
    aggregator.until_status(lambda status: status.phase == phase, "the end")
    assert aggregator.stop() == 0
    assert from_trace(read_trace(tmp_path / "trace.jsonl")).outcome == phase


def test_a_handover_leaves_the_iterations_to_the_next_aggregator(serve, connect):
    first = serve()
    train(first, connect(first), 4)
    first.post_desired(desired(generation=2, hand_over=True))
    assert first.exit_code() == Exit.RESTART
    assert serve(epoch=2).until_status(lambda status: True, "a status").iteration == 4


def test_an_edited_window_takes_effect(serve, connect):
    aggregator = serve()
    edited = LiveSettings(window_iterations=4, window_seconds=1e-6, suspend_grace_seconds=60)
    aggregator.post_desired(desired(generation=2, settings=edited))
    aggregator.until_status(lambda status: status.settings == edited, "the new settings")
    train(aggregator, connect(aggregator), 9)
    assert aggregator.metric("backupsync_window_id") == 2


@pytest.mark.parametrize("saves", [False, True])
def test_only_a_job_that_saves_on_sigterm_is_warned_of_a_short_grace_period(start, connect, saves):
    manifest = ddp_job(1).model_dump(by_alias=True, mode="json")
    manifest["spec"]["program"] |= {"resumes": True, "savesOnSigterm": saves}
    manifest["spec"]["runPolicy"]["suspendGraceSeconds"] = 1e-9
    aggregator = start(manifest=manifest)
    ranks = connect(aggregator)
    aggregator.until_status(lambda status: status.phase == "Training", "the workers")
    for iteration in range(5):
        for rank in ranks:
            rank.send(wire.Done(iteration=iteration, skipped=False, forward=0.1, backward=0.2, examples=4))
        status = aggregator.until_status(lambda s, sent=iteration: s.iteration > sent, "the iteration")
    assert (reasons.GRACE_PERIOD_TOO_SHORT in {remark.reason for remark in status.remarks}) == saves


def test_only_one_of_the_jobs_ranks_with_another_protocol_is_reported_as_a_conflict(serve, connect):
    aggregator = serve()
    (stranger,) = connect(aggregator, (0,), key=bytes(32), protocol=1)
    (replaced,) = connect(aggregator, (0,), attempt=2, protocol=2)
    (member,) = connect(aggregator, (0,), protocol=6)
    assert [rank.answer.code for rank in (stranger, replaced, member)] == [
        "wrong-key",
        "protocol",
        "protocol",
    ]
    status = aggregator.until_status(lambda status: status.version_conflict, "the conflict")
    assert mentions(status.version_conflict, f"protocol {PROTOCOL}", "protocol 6", "installBackupSync")
    assert not status.members
