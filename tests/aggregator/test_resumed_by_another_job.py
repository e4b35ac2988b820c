"""A job with `checkpoint.resumeFrom` takes over the checkpoint directory of an earlier job."""

import pytest
from message_facts import mentions

from backupsync.checkpoints.layout import ClaimOwner, trace_file
from backupsync.errors import CheckpointError
from backupsync.report.trace_history import History
from backupsync.runtime.exit_codes import NO_CHECKPOINT, Exit
from backupsync.trace import read_trace
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.object_store import CheckpointStore
from backupsync_aggregator.checkpoints.ownership import number_to_claim
from backupsync_aggregator.service.service import Service

from .running_aggregator import UID


def train(peers, iterations):
    for _ in range(iterations):
        for peer, assign in [(p, p.assigned()) for p in peers]:
            peer.answer(assign)


@pytest.fixture
def volume(tmp_path):
    return tmp_path / "volume"


@pytest.fixture
def in_pod(start, volume):
    """Start an aggregator with the paths that the operator gives it."""

    def begin(training=None, *, epoch=1, uid=UID, source=None, **launch):
        directory = volume / uid
        return start(
            # The last checkpoint then follows the final evaluation, which a resumed job would repeat.
            {
                "training": {"iterations": 3} | (training or {}),
                "checkpoint": {"everyIterations": 100, "from": source},
            },
            uid=uid,
            epoch=epoch,
            checkpoint_directory=str(directory),
            trace_file=str(directory / trace_file(epoch)),
            **launch,
        )

    return begin


@pytest.fixture
def earlier_job(in_pod, join):
    """A job that has succeeded after three iterations, in its second aggregator."""
    first = in_pod()
    train([join(first, rank) for rank in range(2)], 1)
    first.until_status(lambda status: status.iteration == 1, "its update")
    assert first.stop() == 0
    second = in_pod(epoch=2)
    peers = [join(second, rank) for rank in range(2)]
    train(peers, 2)
    assert {peer.await_leave().why for peer in peers} == {"succeeded"}
    assert second.stop() == 0


@pytest.mark.usefixtures("earlier_job")
def test_successive_jobs_continue_the_iterations_the_data_and_the_trace(in_pod, join, volume, tmp_path):
    for job, total in (("second", 5), ("third", 7)):
        aggregator = in_pod({"iterations": total}, resumed_by=job)
        peers = [join(aggregator, rank) for rank in range(2)]
        train(peers, 2)
        assert {peer.await_leave().why for peer in peers} == {"succeeded"}
        status = aggregator.until_status(lambda status: status.phase == "Succeeded", "success")
        assert (status.epoch, status.iteration) == (1, total)
        assert aggregator.stop() == 0
    whole = tmp_path / "whole.jsonl"
    whole.write_text("".join(file.read_text() for file in sorted((volume / UID).glob("trace-*"))))
    history = History.read(read_trace(whole))
    assert [line.iteration for line in history.iterations] == list(range(7))
    accepted = [gradient.ticket for gradient in history.gradients if gradient.outcome == "accepted"]
    assert len(set(accepted)) == len(accepted) == 14


@pytest.mark.usefixtures("earlier_job")
@pytest.mark.parametrize(
    ("training", "facts"),
    [
        ({"seed": 7}, ("spec.training.seed = 7", "seed 0", "without spec.checkpoint.resumeFrom")),
        ({"initFrom": "/other.safetensors"}, ("spec.training.initFrom", "its own initial weights")),
    ],
)
def test_a_refused_change_keeps_the_checkpoint_for_the_next_job(in_pod, join, capfd, training, facts):
    assert in_pod(training, resumed_by="second").exit_code() == Exit.BAD_INPUT
    assert mentions(capfd.readouterr().err, *facts)
    corrected = in_pod({"iterations": 5}, resumed_by="third")
    join(corrected, 0)
    assert corrected.status().iteration == 3


@pytest.mark.usefixtures("earlier_job")
def test_a_source_is_refused_if_the_job_has_started_without_one(in_pod, capfd):
    assert in_pod(source={"job": "better"}, resumed_by="second").exit_code() == Exit.BAD_INPUT
    facts = ("spec.checkpoint.from = {job: better}", "its own initial weights", "remove the field")
    assert mentions(capfd.readouterr().err, *facts)


@pytest.mark.usefixtures("earlier_job")
def test_a_warm_started_job_resumes_with_its_own_source_or_none(in_pod, join, volume, capfd):
    mounted = {"path": str(volume / UID)}
    warm = in_pod(uid="warm", source=mounted, checkpoint_from="{job: first}")
    join(warm, job="warm")
    warm.until_status(lambda status: status.checkpoint_iteration == 0, "checkpoint 0")
    warm.stop()
    assert in_pod(uid="warm", source={"job": "better"}, resumed_by="second").exit_code() == Exit.BAD_INPUT
    assert mentions(capfd.readouterr().err, "spec.checkpoint.from = {job: better}", "from {job: first}")
    for later, source in (("third", None), ("fourth", {"job": "first"})):
        resumed = in_pod(uid="warm", source=source, resumed_by=later)
        train([join(resumed, rank, job="warm") for rank in range(2)], 1)
        assert resumed.stop() == 0


def test_a_checkpoint_that_has_not_recorded_its_source_resumes_with_any(in_pod, join, request):
    progress_of = Service._progress

    def older_progress(service):
        progress = progress_of(service)
        del progress["settings"]["checkpoint_from"]
        return progress

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Service, "_progress", older_progress)
        request.getfixturevalue("earlier_job")
    resumed = in_pod({"iterations": 5}, source={"job": "first"}, resumed_by="second")
    join(resumed, 0)
    assert resumed.status().iteration == 3


@pytest.mark.usefixtures("earlier_job")
def test_a_mistyped_uid_lists_the_right_ones_and_creates_nothing(in_pod, volume, capfd):
    assert in_pod(uid="mistyped", resumed_by="second").exit_code() == Exit.BAD_INPUT
    assert mentions(capfd.readouterr().err, "resumeFrom = mistyped", NO_CHECKPOINT, f"{UID} (iteration 3)")
    assert [directory.name for directory in volume.iterdir()] == [UID]


def test_a_job_that_left_no_checkpoint_is_not_resumed_from_iteration_0(in_pod, capfd):
    in_pod().stop()
    assert in_pod(resumed_by="second").exit_code() == Exit.BAD_INPUT
    assert mentions(capfd.readouterr().err, "resumeFrom", NO_CHECKPOINT, "remove the field")


@pytest.fixture(params=["directory", "object store"])
def claim(request, tmp_path):
    """Claim one directory as an attempt of a job that continues the job `run`, and return the epoch."""

    def as_aggregator(job, attempt, run="first"):
        if request.param == "directory":
            directory = CheckpointDirectory(tmp_path, keep=1)
        else:
            directory = CheckpointStore(f"file://{tmp_path}", keep=1)
        claimant = ClaimOwner(job, run)
        epoch = number_to_claim(directory, claimant, attempt)
        directory.claim(epoch, claimant.text("a-host"))
        return epoch

    return as_aggregator


def test_the_epochs_of_each_job_follow_those_of_the_earlier_ones(claim):
    attempts = [("first", 1), ("first", 4), ("second", 1), ("second", 3), ("third", 2)]
    assert [claim(job, attempt) for job, attempt in attempts] == [1, 4, 5, 7, 9]


@pytest.mark.parametrize("earlier", ["first", "second"])
def test_an_earlier_job_never_gets_the_directory_back(claim, earlier):
    for job in ("first", "second", "third"):
        claim(job, 1)
    with pytest.raises(CheckpointError, match="uid third has taken over"):
        claim(earlier, 9)


@pytest.mark.parametrize("run", ["new", "second", "mistyped"])
def test_a_job_without_the_right_uid_is_told_which_one_continues_the_training(claim, run):
    claim("first", 1)
    claim("second", 1)
    with pytest.raises(CheckpointError, match=r"set spec\.checkpoint\.resumeFrom to first"):
        claim("new", 1, run=run)
