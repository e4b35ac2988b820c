"""Aggregator restarts: resuming from a checkpoint, fencing, and checkpoint failures."""

import json
import os
import signal
import subprocess
import sys

import msgspec
import pytest
import zmq

from backupsync.errors import CheckpointError
from backupsync.protocol.control_api import CheckpointIntervals
from backupsync.protocol.launch_config import to_environment
from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.frames import FROM_AGGREGATOR, decode
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import VARIABLE, decode_final_status
from backupsync.trace import Ended, Gradient, Header, Resumed, read_trace
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.interval import PreemptionSchedule

from .running_aggregator import CHUNK, SIZE, RunningAggregator, desired

SPARE = {"training": {"iterations": 6, "maxLeftOut": 1}, "checkpoint": {"everyIterations": 2}}


def train(peers, iterations):
    for _ in range(iterations):
        for peer, assign in [(p, p.assigned()) for p in peers]:
            peer.answer(assign)


def test_a_resumed_job_continues_from_its_checkpoint_and_repeats_no_finished_ticket(start, join, tmp_path):
    out = str(tmp_path / "out")
    first = start(SPARE, checkpoint_directory=out)
    peers = [join(first, rank) for rank in range(2)]
    train(peers, 3)
    first.until_status(lambda s: s.iteration == 3, "three iterations")
    assert first.stop() == 0
    second = start(SPARE, checkpoint_directory=out, epoch=2)
    peers = [join(second, rank) for rank in range(2)]
    assert [peer.epoch for peer in peers] == [2, 2]
    train(peers, 3)
    assert {peer.await_leave().why for peer in peers} == {"succeeded"}
    status = second.until_status(lambda s: s.phase == "Succeeded", "success")
    assert (status.epoch, status.iteration, status.examples) == (2, 6, 48)
    assert [member.accepted for member in status.members] == [6, 6]
    assert second.stop() == 0
    lines = list(read_trace(tmp_path / "trace.jsonl"))
    assert sum(isinstance(line, Header) for line in lines) == 1
    (resumed,) = (line for line in lines if isinstance(line, Resumed))
    assert (resumed.epoch, resumed.iteration) == (2, 3)
    accepted = [g.ticket for g in lines if isinstance(g, Gradient) and g.outcome == "accepted"]
    assert len(accepted) == len(set(accepted)) == 12
    assert [e.outcome for e in lines if isinstance(e, Ended)] == ["Suspended", "Succeeded"]
    times = [line.at for line in lines if not isinstance(line, Header)]
    assert times == sorted(times)


def test_the_status_counts_the_dropped_gradients_as_the_trace_does(start, join, tmp_path):
    out = str(tmp_path / "out")
    first = start(SPARE, checkpoint_directory=out)
    peers = [join(first, rank) for rank in range(2)]
    train(peers, 1)
    for peer in peers:
        peer.assigned()  # still in progress when the job stops
    assert first.stop() == 0
    second = start(SPARE, checkpoint_directory=out, epoch=2)
    peers = [join(second, rank) for rank in range(2)]
    train(peers, 5)
    assert {peer.await_leave().why for peer in peers} == {"succeeded"}
    status = second.until_status(lambda s: s.phase == "Succeeded", "success")
    assert second.stop() == 0
    gradients = [line for line in read_trace(tmp_path / "trace.jsonl") if isinstance(line, Gradient)]
    assert sorted(line.rank for line in gradients if line.outcome == "dropped") == [0, 1]
    assert [member.dropped for member in status.members] == [1, 1]


def test_checkpoints_are_written_by_time(start, join, tmp_path):
    by_time = {"training": {"iterations": 6}, "checkpoint": {"everyIterations": None, "everySeconds": 1e-9}}
    aggregator = start(by_time, checkpoint_directory=str(tmp_path / "out"))
    train([join(aggregator, rank) for rank in range(2)], 3)
    aggregator.until_status(lambda s: s.checkpoint_iteration, "a trained checkpoint")
    assert aggregator.metric("backupsync_checkpoint_interval_seconds") == 1e-9


def test_an_edited_interval_takes_effect(start, join, desired_state, tmp_path):
    rarely = {"training": {"iterations": 20}, "checkpoint": {"everyIterations": None, "everySeconds": 3600}}
    aggregator = start(rarely, checkpoint_directory=str(tmp_path / "out"))
    launched = aggregator.status().settings
    assert launched.checkpoint_intervals == CheckpointIntervals(seconds=3600)
    edited = msgspec.structs.replace(launched, checkpoint_intervals=CheckpointIntervals(iterations=3))
    aggregator.post_desired(desired_state(generation=2, settings=edited))
    aggregator.until_status(lambda status: status.settings == edited, "the new settings")
    without_intervals = msgspec.structs.replace(launched, checkpoint_intervals=None)
    aggregator.post_desired(desired_state(generation=3, settings=without_intervals))
    aggregator.until_status(lambda status: status.applied == (0, 3), "the settings without intervals")
    train([join(aggregator, rank) for rank in range(2)], 4)
    status = aggregator.until_status(lambda s: s.checkpoint_iteration, "a trained checkpoint")
    assert status.checkpoint_iteration == 3
    assert aggregator.metric("backupsync_checkpoint_interval_seconds") == 0


def test_a_preemption_notice_triggers_a_checkpoint_and_training_continues(start, join, tmp_path):
    out = tmp_path / "out"
    rarely = {"training": {"iterations": 6}, "checkpoint": {"everyIterations": 1000}}
    aggregator = start(rarely, checkpoint_directory=str(out))
    peers = [join(aggregator, rank) for rank in range(2)]
    train(peers, 3)
    assert aggregator.until_status(lambda s: s.iteration == 3, "three iterations").checkpoint_iteration == 0
    aggregator.post_desired(desired(generation=2, notice="karpenter.sh/disrupted"))
    aggregator.until_status(lambda s: s.checkpoint_iteration == 3, "a checkpoint, with no iteration ending")
    train(peers, 3)
    assert {peer.await_leave().why for peer in peers} == {"succeeded"}


@pytest.mark.parametrize(("writing", "pause"), [(0, 10), (20, 100)])
def test_checkpoints_follow_a_notice_for_ten_minutes_and_leave_time_to_train(writing, pause):
    schedule, written = PreemptionSchedule(), []
    notices = [""] * 100 + ["cordon"] * 1900 + ["spot"] * 5 + [""] * 100
    for now, notice in enumerate(notices):
        if schedule.observe(notice, now):
            written.append(now)
            schedule.record_attempt(now, now + writing)
    assert written == [*range(100, 701, pause), 2000]


def test_a_restarted_aggregator_keeps_the_counts_and_warns_about_a_skipped_checkpoint(start, join, tmp_path):
    out = tmp_path / "out"
    first = start(SPARE, checkpoint_directory=str(out))
    peers = [join(first, rank) for rank in range(2)]
    refused = peers[0].assigned()
    peers[0].push(refused)
    peers[0].commit(refused, finite=False)
    assert peers[0].expect(wire.Verdict).reason == "not-finite"
    train(peers, 3)
    assert first.stop() == 0
    newest = max(out.glob("checkpoint-*"), key=lambda folder: folder.name)
    max(newest.iterdir(), key=lambda file: file.stat().st_size).write_bytes(b"torn")
    second = start(SPARE, checkpoint_directory=str(out), epoch=2)
    status = second.until_status(lambda s: s.remarks, "remarks")
    facts = {remark.reason: remark.fact for remark in status.remarks}
    assert facts["GradientsNotFinite"].startswith("1 of 5 gradients")
    join(second, 0)
    (member,) = second.until_status(lambda s: s.members, "a member").members
    assert (member.accepted, member.refused) == (2, 1)
    assert facts["CheckpointSkipped"].startswith(f"training resumed from iteration 2, because {newest.name}")


def test_the_workers_of_a_resumed_job_must_have_its_model(start, join, tmp_path, model):
    out = str(tmp_path / "out")
    first = start(SPARE, checkpoint_directory=out)
    join(first, 0)
    first.until_status(lambda s: s.members, "the first member")
    first.stop()
    second = start(SPARE, checkpoint_directory=out, epoch=2)
    assert not join(second, 0, joined=False).join().send_initial
    assert join(second, 1, joined=False, entries=model(7)).refusal().code == wire.RefusalCode.SCHEMA


@pytest.mark.parametrize("directory", [None, "empty"])
def test_a_later_epoch_without_its_predecessors_checkpoint_refuses_to_start_from_0(
    start, tmp_path, directory, capfd
):
    place = None if directory is None else str(tmp_path / directory)
    assert start(checkpoint_directory=place, epoch=2).exit_code() == 65
    assert "attempt 2" in capfd.readouterr().err


def test_a_later_epoch_starts_from_0_if_checkpoint_0_was_never_written(start, join, tmp_path):
    out = str(tmp_path / "out")
    assert start(checkpoint_directory=out).stop() == 0
    second = start(checkpoint_directory=out, epoch=2)
    assert join(second, 0, joined=False).join().send_initial


@pytest.mark.parametrize("directory", [None, "empty"])
def test_a_later_epoch_starts_from_0_where_no_earlier_one_was_seen_to_train(start, join, tmp_path, directory):
    place = None if directory is None else str(tmp_path / directory)
    second = start(checkpoint_directory=place, epoch=2, begun=False)
    assert join(second, 0, joined=False).join().send_initial


def test_a_later_epoch_does_not_start_from_0_where_checkpoints_are_gone_and_only_claims_are_left(
    start, tmp_path, capfd
):
    out = str(tmp_path / "out")
    assert start(checkpoint_directory=out).stop() == 0
    assert start(checkpoint_directory=out, epoch=2, begun=True).exit_code() == 65
    assert "no checkpoint" in capfd.readouterr().err


def test_an_epoch_that_was_claimed_before_is_fenced(start, tmp_path):
    out = str(tmp_path / "out")
    start(checkpoint_directory=out).until_status(lambda s: True, "the first")
    assert start(checkpoint_directory=out).exit_code() == 76


def test_an_aggregator_whose_directory_was_taken_over_trains_no_further(start, join, tmp_path):
    out = tmp_path / "out"
    old = start(SPARE, checkpoint_directory=str(out))
    peers = [join(old, rank) for rank in range(2)]
    train(peers, 1)
    assigns = [peer.assigned() for peer in peers]
    CheckpointDirectory(out, 3).claim(2, "a newer aggregator")
    for peer, assign in zip(peers, assigns, strict=True):
        peer.push(assign)
        peer.commit(assign)
    assert old.exit_code() == 76
    assert not list(out.glob("checkpoint-00000002*"))


def test_a_directory_that_cannot_be_written_ends_it_at_once(start, tmp_path):
    (tmp_path / "file").write_text("")
    assert start(checkpoint_directory=str(tmp_path / "file" / "out")).exit_code() == 73


def test_a_checkpoint_of_another_optimizer_is_bad_input(start, join, tmp_path):
    out = str(tmp_path / "out")
    first = start(SPARE, checkpoint_directory=out)
    join(first, 0)
    first.until_status(lambda s: s.members, "the first member")
    first.stop()
    other = {"training": {"iterations": 6, "optimizer": {"name": "AdamW", "lr": 0.1}}}
    assert start(other, checkpoint_directory=out, epoch=2).exit_code() == 65


def test_a_full_disk_is_reported_but_does_not_stop_training(start, join, tmp_path, monkeypatch):
    real = CheckpointDirectory.save
    full = [False]

    def save(self, *arguments):
        if full[0]:
            raise CheckpointError("No space left on device")
        return real(self, *arguments)

    monkeypatch.setattr(CheckpointDirectory, "save", save)
    aggregator = start(SPARE, checkpoint_directory=str(tmp_path / "out"))
    peers = [join(aggregator, rank) for rank in range(2)]
    aggregator.until_status(lambda s: s.checkpoint_iteration == 0, "the first checkpoint")
    full[0] = True
    train(peers, 3)
    status = aggregator.until_status(lambda s: s.iteration == 3 and s.message, "the word about the disk")
    assert (status.phase, status.reason) == ("Training", "CheckpointFailed")
    assert "No space left" in status.message
    assert status.checkpoint_iteration == 0
    aggregator.until(lambda: aggregator.metric("backupsync_checkpoint_failures_total") == 1, "the failure")
    full[0] = False
    train(peers, 1)
    status = aggregator.until_status(lambda s: s.checkpoint_iteration == 4, "the next checkpoint")
    assert (status.reason, status.message) == ("", "")


def test_a_handover_ends_the_aggregator_only_once_its_checkpoint_is_written(
    start, join, tmp_path, monkeypatch
):
    def refuse(*_):
        raise CheckpointError("No space left on device")

    out = tmp_path / "out"
    seldom = {"training": {"iterations": 9}, "checkpoint": {"everyIterations": 100}}
    aggregator = start(seldom, checkpoint_directory=str(out))
    peers = [join(aggregator, rank) for rank in range(2)]
    train(peers, 1)
    aggregator.until_status(lambda s: s.iteration == 1, "the first iteration")
    with monkeypatch.context() as disk:
        disk.setattr(CheckpointDirectory, "save", refuse)
        aggregator.post_desired(request := desired(generation=2, hand_over=True))
        status = aggregator.until_status(lambda s: s.applied == request.order, "the acknowledgement")
    assert (status.phase, status.reason) == ("Training", "CheckpointFailed")
    train(peers, 2)
    unfinished = {peer.assigned().ticket for peer in peers}
    aggregator.post_desired(desired(generation=3, hand_over=True))
    assert aggregator.exit_code() == Exit.RESTART
    (document,) = out.glob("checkpoint-00000003*/checkpoint.json")
    assert unfinished <= set(json.loads(document.read_text())["progress"]["returned"])


def test_a_suspension_takes_precedence_over_a_handover(start, join, tmp_path):
    aggregator = start(SPARE, checkpoint_directory=str(tmp_path / "out"))
    peers = [join(aggregator, rank) for rank in range(2)]
    train(peers, 1)
    aggregator.post_desired(desired(generation=2, hand_over=True, suspend=True))
    assert {peer.await_leave().why for peer in peers} == {"suspended"}


def test_a_model_that_cannot_be_written_fails_the_job(start, join, tmp_path, monkeypatch):
    def save_model(self, *_):
        raise CheckpointError("No space left on device")

    monkeypatch.setattr(CheckpointDirectory, "save_files", save_model)
    aggregator = start({"training": {"iterations": 1}}, checkpoint_directory=str(tmp_path / "out"))
    peers = [join(aggregator, rank) for rank in range(2)]
    train(peers, 1)
    assert {peer.await_leave().why for peer in peers} == {"failed"}
    status = aggregator.until_status(lambda s: s.phase == "Failed", "failure")
    assert status.reason == "CheckpointFailed"
    assert "No space left" in status.message
    assert aggregator.stop() == 1


@pytest.mark.integration
def test_sigterm_writes_a_checkpoint_keeps_the_workers_and_exits_0(start, join, tmp_path):
    log = tmp_path / "termination-log"
    log.touch()
    aggregator = start_process(start, tmp_path, **{VARIABLE: str(log)})
    try:
        peers = [join(aggregator, rank) for rank in range(2)]
        train(peers, 1)
        assigns = [peer.assigned() for peer in peers]
        ends = [peer.socket.get_monitor_socket(zmq.EVENT_DISCONNECTED) for peer in peers]
        aggregator.process.send_signal(signal.SIGINT)
        aggregator.process.send_signal(signal.SIGTERM)
        assert aggregator.process.wait(60) == Exit.RESTART, "this is how a kubelet signals an eviction"
    finally:
        aggregator.process.kill()
        aggregator.process.wait()
    received = [
        message for peer, end in zip(peers, ends, strict=True) for message in remaining_messages(peer, end)
    ]
    assert not [message for message in received if isinstance(message, wire.Leave)]
    (document,) = (tmp_path / "out").glob("checkpoint-00000001*/checkpoint.json")
    progress = json.loads(document.read_text())["progress"]
    assert progress["iteration"] == 1
    assert {a.ticket for a in assigns} <= set(progress["returned"])
    ending = decode_final_status(log.read_text())
    assert (ending.phase, ending.reason, ending.checkpoint_iteration) == ("Suspended", "Terminated", 1)
    assert "SIGTERM" in ending.message


@pytest.mark.integration
@pytest.mark.parametrize(
    ("iterations", "why", "reason"), [(1, "succeeded", "Completed"), (9, "suspended", "Stopped")]
)
def test_sigterm_after_the_end_does_not_change_the_outcome(start, join, tmp_path, iterations, why, reason):
    log = tmp_path / "termination-log"
    log.touch()
    training = {"training": {"iterations": iterations}}
    aggregator = start_process(start, tmp_path, training, **{VARIABLE: str(log)})
    try:
        peers = [join(aggregator, rank) for rank in range(2)]
        train(peers, 1)
        if why == "suspended":
            aggregator.post_desired(desired(generation=2, stop=True))
        assert {peer.await_leave().why for peer in peers} == {why}
        aggregator.process.send_signal(signal.SIGTERM)
        assert aggregator.process.wait(60) == 0
    finally:
        aggregator.process.kill()
        aggregator.process.wait()
    assert decode_final_status(log.read_text()).reason == reason


def start_process(start, tmp_path, changes=None, **environment):
    """Run the aggregator as the process that the backend would start."""
    aggregator = start(changes, checkpoint_directory=None)
    aggregator.stop()
    launch = msgspec.structs.replace(
        aggregator.launch,
        endpoint=f"ipc://{tmp_path}/process",
        http_file=str(tmp_path / "process.json"),
        checkpoint_directory=str(tmp_path / "out"),
        manifest=aggregator.launch.manifest | {},
    )
    return Process(aggregator, launch, environment)


class Process(RunningAggregator):
    """An aggregator in a separate process instead of the fixture's thread."""

    def __init__(self, aggregator, launch, environment):
        self.launch = aggregator.launch = launch
        self.code = None
        self.process = subprocess.Popen(
            [sys.executable, "-m", "backupsync_aggregator"],
            env={**os.environ, **to_environment(launch), **environment},
        )

    @property
    def alive(self):
        self.code = self.process.poll()
        return self.code is None


def remaining_messages(peer, end):
    """The messages that the peer received before its monitor reported a disconnect."""
    assert end.poll(60_000), "the connection outlives the process"
    peer.socket.disable_monitor()
    end.close()
    while peer.socket.poll(0):
        yield decode(peer.socket.recv_multipart(), CHUNK, FROM_AGGREGATOR)[0]


WRAPPED = wire.TensorEntry("0._checkpoint_wrapped_module.w", "float32", (SIZE,), "trainable")
"""Version 1's name for a tensor under activation checkpointing; it omitted the buffers there."""


def test_a_first_version_checkpoint_resumes_under_the_current_tensor_names(start, join, tmp_path, model):
    out = str(tmp_path / "out")
    first = start(SPARE, checkpoint_directory=out)
    peers = [join(first, rank, entries=(WRAPPED,)) for rank in range(2)]
    train(peers, 3)
    peers[0].assigned()
    trained = peers[0].parameters()
    assert first.stop() == 0
    assert start(SPARE, checkpoint_directory=out, epoch=2).stop() == 0  # before any worker has joined
    third = start(SPARE, checkpoint_directory=out, epoch=3)
    unknown_peer = join(third, 0, joined=False, entries=model(7))
    assert unknown_peer.join().send_initial
    refused = unknown_peer.expect(wire.Refused)
    assert (refused.code, "'0.w' is missing" in refused.detail) == (wire.RefusalCode.SCHEMA, True)
    today = (
        msgspec.structs.replace(WRAPPED, name="0.w"),
        wire.TensorEntry("0.mean", "float32", (4,), "buffer"),
    )
    peers = [join(third, rank, entries=today, start=1) for rank in range(2)]
    assert peers[0].assigned().iteration == 3
    assert (trained != 0).all()
    assert (peers[0].parameters() == trained).all()
    (remark,) = third.until_status(lambda s: s.remarks, "remarks").remarks
    assert (remark.reason, "(0.mean) were reset" in remark.fact) == ("BuffersBegunAnew", True)
