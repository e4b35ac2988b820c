"""The best model is the best one after a stop, and a job whose evaluations never work does not succeed."""

from message_facts import mentions
from safetensors.torch import load_file

from backupsync.checkpoints.layout import BEST
from backupsync.trace import Ended, Noticed

LOWEST_ERROR = {"metric": "error", "direction": "Minimize"}


def write(job, program, **training):
    return job.write(
        program={"entrypoint": f"evaluated:{program}"},
        aggregation={"workers": 1},
        training={"evaluation": {"everyIterations": 20}, **training},
        checkpoint={"path": str(job.directory / "out"), "best": LOWEST_ERROR, "everyIterations": 1000},
    )


def test_a_stop_during_an_evaluation_does_not_lose_the_best_model(jobs):
    job = write(jobs("stopped"), "BestAtForty", iterations=60).start()
    job.wait((job.directory / "evaluating-40").exists)
    assert job.stop() == 130, job.explain()
    assert job.run() == 0, job.explain()
    assert str(job.lines(Ended)[-1].best) == "error 0 at iteration 40"
    assert load_file(job.directory / "out" / BEST)["step"] == 40


def test_the_final_evaluation_is_repeated_by_the_replacement_of_the_only_worker(jobs):
    job = write(jobs("killed"), "KilledAtForty", iterations=40)
    assert job.run() == 0, job.explain()
    assert str(job.lines(Ended)[-1].best) == "error 0 at iteration 40"
    assert load_file(job.directory / "out" / BEST)["step"] == 40


def test_a_job_fails_after_three_errors_in_evaluate_and_continues_once_it_is_corrected(jobs):
    job = write(
        jobs("raises"), "OneValuePerClass", iterations=200, stopWhen=LOWEST_ERROR | {"noBetterFor": 2}
    )
    assert job.run() == 1, job.explain()
    failure = job.lines(Ended)[-1]
    assert (failure.reason, failure.iteration) == ("NoValidEvaluation", 60)
    assert mentions(failure.message, "checkpoint.best.metric = 'error'", "NameError", "test_set", "--resume")

    (job.directory / "corrected").touch()
    assert job.run(resume=True) == 0, job.explain()
    success = job.lines(Ended)[-1]
    assert (success.reason, success.iteration) == ("StoppedEarly", 100)
    assert str(success.best) == "error 1 at iteration 60"
    [warning] = [line for line in job.lines(Noticed) if line.reason == "InvalidMetric"]
    assert "per_class" in warning.fact
