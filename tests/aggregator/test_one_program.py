"""The aggregator turns away a worker whose files differ from the job's."""

import hashlib

import numpy as np
import pytest
from message_facts import mentions

from backupsync.protocol.wire import messages as wire
from backupsync.runtime.exit_codes import OTHER_PROGRAM
from backupsync_aggregator.program_code import OPTIMIZER_FILES

from .running_aggregator import TARGET

OLD = {"train.py": "old"}
EDITED = {"train.py": "edited"}
JOB = {"aggregation": {"workers": 1, "backupWorkers": 3, "maxRequeues": 1}, "training": {"iterations": 100}}


def report(peer, files):
    """Send the digests of these texts. None stands for a file that the program has written."""
    digests = {name: text and hashlib.sha256(text.encode()).digest() for name, text in files.items()}
    peer.send(wire.ProgramDigests(digests))
    return peer


def trains(peer) -> bool:
    """Whether the worker gets a mini-batch, and not a refusal."""
    peer.ready()
    while not isinstance(answer := peer.receive(), wire.Assign | wire.Refused):
        pass
    return isinstance(answer, wire.Assign) and peer.answer(answer).outcome is wire.Outcome.ACCEPTED


def warnings_of(aggregator):
    status = aggregator.until_status(lambda status: status.iteration > 0, "an update")
    return {remark.reason for remark in status.remarks}


@pytest.fixture
def begin(start, tmp_path):
    return lambda **launch: start(JOB, checkpoint_directory=str(tmp_path / "checkpoints"), **launch)


@pytest.fixture
def stopped(begin, join):
    """A job whose first aggregator has trained the old program, and exited."""
    first = begin()
    assert trains(report(join(first), OLD | {"late.py": "old", "config.json": None}))
    assert first.stop() == 0


@pytest.mark.parametrize(
    ("name", "named"), [("train.py", "train.py"), (wire.LOCAL_PARAMETERS, "different frozen parameters")]
)
def test_a_worker_that_differs_never_enters_and_the_next_one_does(begin, join, name, named):
    aggregator = begin()
    assert trains(report(join(aggregator), {name: "old"}))
    edited = report(join(aggregator, 1), {name: "edited", "new.py": "edited"})
    edited.send(wire.Noticed("WrongData", "the edited program has other data", "none"))
    refusal = edited.expect(wire.Refused)
    assert refusal.code is wire.RefusalCode.PROGRAM
    assert mentions(refusal.detail, OTHER_PROGRAM, named)
    assert trains(report(join(aggregator, 2), {name: "old", "new.py": "other"}))
    status = aggregator.until_status(lambda status: status.iteration == 2, "both updates")
    assert [member.rank for member in status.members] == [0, 2]


def test_other_lengths_do_not_fail_the_job_if_the_code_differs_too(begin, join):
    aggregator = begin()
    first = report(join(aggregator), OLD | {wire.EXAMPLE_LENGTHS: "short"})
    assert trains(first)
    assert not trains(report(join(aggregator, 1), EDITED | {wire.EXAMPLE_LENGTHS: "long"}))
    assert trains(first)


def test_an_edited_module_that_is_imported_late_costs_neither_an_update_nor_a_mini_batch(begin, join):
    aggregator = begin()
    first = report(join(aggregator), OLD | {"late.py": "old"})
    assert trains(first)
    for rank in (1, 2, 3):
        late = report(join(aggregator, rank), OLD)
        assign = late.assigned()
        report(late, {"late.py": "edited"})
        late.push(assign, np.full_like(TARGET, 100).tobytes())
        late.commit(assign)
        assert late.expect(wire.Refused).code is wire.RefusalCode.PROGRAM
    again = first.assigned()
    assert (again.iteration, again.ticket) == (1, 1)
    np.testing.assert_allclose(first.parameters(), TARGET / 2, atol=1e-6)


def test_a_file_that_some_worker_has_written_is_not_compared(begin, join):
    aggregator = begin()
    first = report(join(aggregator), OLD | {"config.json": "first"})
    assert trains(first)
    assert trains(report(first, {"config.json": None}))
    assert trains(report(join(aggregator, 1), OLD | {"config.json": "second"}))


def test_the_next_aggregator_keeps_the_program_even_if_a_new_worker_comes_first(stopped, begin, join):
    second = begin(epoch=2)
    assert not trains(report(join(second, 1), EDITED))
    assert trains(report(join(second), OLD | {"config.json": "rewritten"}))
    assert not warnings_of(second)


@pytest.mark.parametrize("resume", [{"resumes": 1}, {"resumed_by": "a-later-job"}])
def test_a_resume_accepts_the_edit_and_then_keeps_that_version(stopped, begin, join, resume):
    second = begin(epoch=2, **resume)
    assert trains(report(join(second), EDITED))
    assert not trains(report(join(second, 1), OLD))
    second.until_status(lambda status: status.iteration == 2, "its update")
    assert warnings_of(second) == {"ProgramChanged"}
    assert second.stop() == 0
    third = begin(epoch=3, **resume)
    assert not trains(report(join(third, 1), OLD))
    assert trains(report(join(third), EDITED | {"late.py": "edited before the resume, but not used since"}))


def test_the_version_that_the_aggregator_has_imported_is_the_jobs(begin, join, monkeypatch):
    monkeypatch.setattr(OPTIMIZER_FILES, "used", {"train.py": hashlib.sha256(b"old").hexdigest()})
    aggregator = begin()
    assert trains(join(aggregator))
    assert not trains(report(join(aggregator, 1), EDITED))
    assert trains(report(join(aggregator, 2), OLD))
