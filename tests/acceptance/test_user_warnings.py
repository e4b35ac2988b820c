"""Everything that changes a result is reported, and nothing harmless is."""

import pytest
from message_facts import mentions

from backupsync.trace import Evaluation, Iteration
from backupsync_client.local.events import read_events


@pytest.fixture(scope="module")
def job(module_jobs):
    """In every epoch, one mini-batch of four has a non-finite loss."""
    job = module_jobs("imperfect").write(
        program={"entrypoint": None, "script": "imperfect.py"},
        aggregation={"workers": 1, "backupWorkers": 1, "droppedBatches": "Discard"},
        training={"iterations": 40, "batchSize": 16, "maxLeftOut": 1, "evaluation": {"everyIterations": 25}},
    )
    assert job.run() == 0, job.explain()
    return job


def test_refused_gradients_are_reported_to_the_user(job):
    refused = job.report["gradients"]["not-finite"]
    assert refused > 1
    [remark] = [r for r in job.report["remarks"] if r["reason"] == "GradientsNotFinite"]
    assert remark["fact"].startswith(f"{refused} of "), "the warning should give the count"
    events = list(read_events(job.home.events_file))
    assert [e.kind for e in events if e.reason == "GradientsNotFinite"] == ["Warning"], "once"
    [ended] = [e for e in events if e.reason == "Completed"]
    assert remark["fact"] in ended.message
    assert remark["fact"] in {reported.fact for reported in job.status.progress.remarks}


def test_logged_values_form_a_series(job):
    lines = [line for line in job.lines(Iteration) if line.logged]
    assert len(lines) == 40
    assert [point["metrics"] for point in job.report["logged"]] == [line.logged for line in lines]
    assert job.report["final"]["smallest"] == lines[-1].logged["smallest"]


def test_an_evaluation_still_running_at_the_end_is_not_a_failure(job):
    made = [(line.iteration, line.error) for line in job.lines(Evaluation)]
    assert len(made) == 2 and made[-1] == (40, None)
    assert made[0][1] is None
    assert "EvaluationFailed" not in {event.reason for event in read_events(job.home.events_file)}


def test_the_programs_metrics_are_exported_to_prometheus(jobs):
    job = jobs("figures").write(
        program={"entrypoint": "known_metrics:KnownMetrics", "args": {}},
        aggregation={"workers": 1},
        training={"iterations": 10**6, "evaluation": {"everyIterations": 5}},
        checkpoint={"best": {"metric": "wer", "direction": "Minimize"}},
    )
    job.start().wait(lambda: job.metric('backupsync_evaluation{name="wer"}') == 0.5)
    assert job.metric('backupsync_best{name="wer"}') == 0.25
    assert job.metric('backupsync_logged{name="tokens"}') == 7
    assert job.metric("backupsync_gradient_norm") == pytest.approx(5)


IGNORED_METHODS = """
import torch
from tiny import Tiny

class Data(torch.utils.data.TensorDataset):
    def set_epoch(self, epoch): raise RuntimeError

class Case(Tiny):
    def dataset(self): return Data(self.x, self.y)
    def validation_step(self, batch): raise RuntimeError
    evaluate = None
"""


def test_methods_that_never_run_get_one_warning_for_all_workers_and_restarts(jobs):
    job = jobs("methods").write(program={"entrypoint": "case:Case", "args": {"fail_after": 15}})
    (job.directory / "case.py").write_text(IGNORED_METHODS)
    assert job.run() == 0, job.explain()
    assert job.joined(0, 2)
    (event,) = (event for event in read_events(job.home.events_file) if event.reason == "MethodIgnored")
    assert mentions(event.message, "validation_step", "set_epoch", "evaluate(self, model)", "epoch in loss()")


def test_methods_that_would_change_the_model_fail_the_job_before_it_trains(jobs):
    job = jobs("refused").write(program={"entrypoint": "case:Case"})
    methods = ("collate_fn", "configure_optimizers", "sampler")
    definitions = "".join(f"    def {name}(self): raise RuntimeError\n" for name in methods)
    (job.directory / "case.py").write_text(f"from tiny import Tiny\nclass Case(Tiny):\n{definitions}")
    assert job.run() == 1
    assert not job.joined(0, 1)
    assert mentions(
        job.explain(), "ProgramRefused", *methods, "collate(self,", "training.optimizer", "__getitem__"
    )
