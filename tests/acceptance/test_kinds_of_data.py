"""Real-world datasets: each example is used as often as in plain PyTorch, or the job reports why not."""

import pytest
from real_jobs.threaded_job import failed_with

from backupsync.trace import Gradient, LeftOut, Membership


def job_of(jobs, program, /, **how):
    """A job with one number per mini-batch, whose loss is the number's square."""
    sections = {
        "program": {"entrypoint": f"data_kinds:{program}"},
        "aggregation": {"workers": 2, "backupWorkers": 1},
        "training": {"iterations": None, "epochs": 2, "batchSize": 1},
    }
    return jobs(program.lower()).write(**{name: {**sections[name], **how.get(name, {})} for name in sections})


def numbers_by_pass(job, length=60):
    """The applied numbers, in ticket order."""
    applied = {g.ticket: round(g.loss**0.5) for g in job.lines(Gradient) if g.outcome == "accepted"}
    ordered = [applied[ticket] for ticket in sorted(applied)]
    return [ordered[at : at + length] for at in range(0, len(ordered), length)]


@pytest.mark.parametrize(
    ("program", "loader"), [("Stream", {"workers": 0}), ("Stream", {"workers": 1}), ("Rows", {"workers": 0})]
)
def test_every_pass_over_a_shuffled_stream_applies_each_example_once(jobs, program, loader):
    if program == "Rows":
        pytest.importorskip("datasets", reason="datasets is not installed")
    entrypoint = {"entrypoint": f"with_late_backup:{program}"}
    job = job_of(jobs, program, program=entrypoint, training={"loader": loader})
    assert job.run() == 0, job.explain()
    first, second = numbers_by_pass(job)
    assert sorted(first) == sorted(second) == list(range(60))
    assert first != second
    assert any(g.outcome == "dropped" for g in job.lines(Gradient)), (
        "no worker was late, so the test proves nothing"
    )


def test_a_stream_resumes_where_it_was_stopped(jobs):
    job = job_of(jobs, "Stream")
    job.start().wait_for_iteration(20)
    assert job.stop() == 130, job.explain()
    assert job.run() == 0, job.explain()
    assert [sorted(numbers) for numbers in numbers_by_pass(job)] == [list(range(60))] * 2


def test_sentences_of_unequal_length_fail_once_and_name_the_missing_method(jobs):
    job = job_of(jobs, "Sentences", training={"batchSize": 8})
    assert job.run() == 1
    reason, message = failed_with(job)
    assert reason == "ProgramRefused"
    assert "item [0] has the shapes (" in message
    assert "a method collate(self, examples)" in message
    assert {m.attempt for m in job.lines(Membership)} <= {1}


def test_a_broken_item_costs_its_mini_batch_alone_and_is_named(jobs):
    job = job_of(jobs, "OneBrokenItem", training={"epochs": 1, "maxLeftOut": 0.02})
    assert job.run() == 0, job.explain()
    assert sorted(numbers_by_pass(job)[0]) == [n for n in range(60) if n != 7]
    (left_out,) = job.lines(LeftOut)
    assert left_out.error == "dataset[7] raised OSError: image 7 is truncated"
    assert {m.attempt for m in job.lines(Membership)} == {1}, "no worker should be restarted"


def test_epochs_over_data_that_has_grown_since_the_stop_are_refused(jobs):
    job = job_of(jobs, "Growing", training={"epochs": 100})
    count = job.directory / "count.txt"
    count.write_text("60")
    job.start().wait_for_iteration(20)
    assert job.stop() == 130, job.explain()
    count.write_text("600")
    assert job.run() == 1
    reason, message = failed_with(job)
    assert reason == "DataChanged"
    assert "has 600 examples, but had 60" in message
