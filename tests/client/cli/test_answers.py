"""The answer of `explain` follows from the account of time, and states each fact once."""

import io
from datetime import UTC, datetime, timedelta

import pytest
from message_facts import mentions
from msgspec import structs
from rich.console import Console

from backupsync.protocol.status_fields import GAP_NOT_CLOSING, JobTime
from backupsync_client.cli.cluster_status import render_job
from backupsync_client.explain import explain
from backupsync_client.job_types import Event, Remark

from .test_overview import FINDING, PAST, SLOW, SUCCEEDED, facts_of, job, status_text

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
LOADING = {"cause": "data", "ratio": 0.6, "message": "all wait for data", "remedy": "set loader.workers: 3"}
CAUSE = (
    "worker 2 (attempt 1) on node n1 crashed: exit code 137, which usually means out of memory; "
    + "and " * 40
)
NO_NODE = (
    "Ready",
    "False",
    "Unschedulable",
    f"worker 2 is pending: 2 Insufficient example.com/gpu; cause: {CAUSE}",
)


def explained(shown, events=(), everything=False):
    details = structs.replace(facts_of(shown, "--local", events), now=NOW)
    return explain(details, everything=everything)


def event(minutes_ago, reason, message, about="BackupSyncJob/first-job"):
    at = NOW - timedelta(minutes=minutes_ago)
    return Event(time=at, kind="Warning", reason=reason, message=message, object=about)


@pytest.mark.parametrize(
    ("field", "cause", "words"),
    [
        ("loadingRatio", "data", "loading data"),
        ("communicationRatio", "communication", "communicating"),
        ("evaluationRatio", "evaluation", "evaluating"),
        ("checkpointRatio", "checkpoints", "writing checkpoints"),
        ("missingWorkersRatio", "missing", "missing workers"),
    ],
)
def test_the_largest_part_gives_the_reason_and_the_remedy(field, cause, words):
    findings = [LOADING | {"cause": cause}, FINDING | {"ratio": 0.3}]
    breakdown = SLOW | {field: 0.6, "waitingRatio": 0.3, "findings": findings}
    how, why, next_step, *rest = explained(job(timeBreakdown=breakdown))
    assert "more slowly than it could" in how
    assert mentions(why, "60%", words)
    assert next_step == f"next: {LOADING['remedy']}"
    assert LOADING["remedy"] not in "\n".join(rest)


def test_a_slow_worker_that_loses_more_than_loading_comes_first():
    findings = [FINDING, LOADING | {"ratio": 0.3}]
    _, why, _, *rest = explained(
        job(timeBreakdown=SLOW | {"loadingRatio": 0.3, "waitingRatio": 0.4, "findings": findings})
    )
    assert "worker 2" in why
    assert LOADING["remedy"] in "\n".join(rest)


@pytest.mark.parametrize(
    ("time", "words", "remedy"),
    [
        (JobTime(training_seconds=60, restart_seconds=40), "40% of its time restarting", "backupsync events"),
        (
            JobTime(training_seconds=100, repeated_seconds=91),
            "91% of its time repeating",
            "checkpoint.everySeconds",
        ),
    ],
)
@pytest.mark.parametrize("conditions", [(), (SUCCEEDED,)])
def test_restarts_and_repeated_work_are_named(time, words, remedy, conditions):
    shown = structs.replace(job(*conditions), job_time=time)
    _, why, next_step, *_ = explained(shown)
    assert words in why
    assert remedy in next_step
    console = Console(width=400, file=io.StringIO())
    console.print(render_job(shown))
    assert mentions(console.file.getvalue(), "remedy", remedy)


@pytest.mark.parametrize(("ratio", "is_stated"), [(0.2, False), (0.47, True)])
def test_a_part_that_no_setting_lowers_is_stated_and_is_no_fault(ratio, is_stated):
    how, why, next_step, *_ = explained(job(timeBreakdown={"communicationRatio": ratio}))
    assert "normally" in how
    assert ("communicating" in why) == is_stated
    assert "nothing to do" in next_step


@pytest.mark.parametrize("mode", ["Observe", "Enforce"])
@pytest.mark.parametrize("attempt", [1, 2])
@pytest.mark.parametrize("breakdown", [PAST, SLOW, {"findings": [LOADING | {"ratio": 0.03}]}])
def test_nothing_to_do_never_stands_above_a_remedy(mode, attempt, breakdown):
    text = "\n".join(explained(job(timeBreakdown=breakdown, mode=mode, last_worker={"attempt": attempt})))
    assert not ("nothing to do" in text and "remedy" in text)


def test_a_slow_worker_and_its_remedy_are_stated_once():
    slow = {"verdict": "Slow", "reason": f"it is 9 times slower; remedy: {FINDING['remedy']}"}
    named = ("StragglersPresent", "True", "StragglersNamed", "stragglers that have not recovered: worker 2")
    shown = job(named, timeBreakdown=SLOW, last_worker=slow)
    text = "\n".join(explained(shown))
    assert text.count("times slower") == text.count("worker 2") == text.count(FINDING["remedy"]) == 1
    assert "% waiting for slow workers" in text
    assert not any(word in text for word in ("rank", "BreakEven"))
    assert "BreakEven" in "\n".join(explained(shown, everything=True))


def test_slow_checkpoints_are_stated_once():
    finding = {"cause": "checkpoints", "ratio": 0.9, "message": "all wait", "remedy": "save less often"}
    shown = structs.replace(
        job(timeBreakdown={"checkpointRatio": 0.9, "findings": [finding]}),
        remarks=(Remark(reason="CheckpointsSlow", message="a checkpoint takes 5.1 s"),),
    )
    text = "\n".join(explained(shown, [event(0, "CheckpointsSlow", "a checkpoint takes 4.5 s")]))
    assert text.count("save less often") == 1
    assert "a checkpoint takes" not in text


def test_missing_workers_get_one_remedy():
    finding = {
        "cause": "missing",
        "ratio": 0.6,
        "message": "others compute more",
        "remedy": "give them nodes",
    }
    redistributed = ("Ready", "True", "Redistributed", "2 of 3 workers are missing")
    shown = job(redistributed, timeBreakdown={"missingWorkersRatio": 0.6, "findings": [finding]})
    _, why, next_step, *rest = explained(shown)
    assert "2 of 3 workers are missing" in why
    assert "add or free nodes" in next_step
    assert "remedy" not in "\n".join(rest)


def test_a_loss_that_has_ended_with_a_resume_needs_no_remedy():
    how, why, next_step, *_ = explained(
        job(timeBreakdown={"loadingRatio": 0.6, "findings": [LOADING | {"remedy": ""}]})
    )
    assert "normally" in how
    assert mentions(why, "60%", "loading data", "before the job was last resumed")
    assert "nothing to do" in next_step


@pytest.mark.parametrize(("ratio", "has_remedy"), [(0.049, False), (0.05, True)])
def test_an_ended_job_gets_no_remedy_for_a_minor_cause(ratio, has_remedy):
    breakdown = {"findings": [LOADING | {"ratio": ratio, "ranks": [0, 1]}]}
    text = "\n".join(explained(job(SUCCEEDED, state="Succeeded", timeBreakdown=breakdown)))
    assert LOADING["message"] in text
    assert (LOADING["remedy"] in text) == has_remedy


def test_a_success_is_stated_once():
    assert "\n".join(explained(job(SUCCEEDED, state="Succeeded"))).count(SUCCEEDED[3]) == 1


LEFT_OUT = "1 mini-batch was left out of training"


@pytest.mark.parametrize(
    "conditions", [(), (("Succeeded", "True", "Completed", f"9 iterations; {LEFT_OUT}"),)]
)
def test_a_warning_and_its_remedy_are_stated_once(conditions):
    message = f"{LEFT_OUT} ({'a long error, ' * 20}). Fix the dataset items"
    remarks = [{"reason": "MiniBatchesLeftOut", "message": message}]
    text = "\n".join(explained(job(*conditions, remarks=remarks)))
    assert text.count(LEFT_OUT) == text.lower().count("fix the") == 1
    assert " ".join(status_text(*conditions, remarks=remarks).split()).count(LEFT_OUT) == 1


def waiting_job():
    crashed = {"phase": "Pending", "attempt": 6, "pod": "first-job-worker-2-5", "crashesTotal": 1}
    shown = job(NO_NODE, last_worker=crashed)
    conditions = [
        structs.replace(c, last_transition_time=NOW - timedelta(minutes=1)) for c in shown.conditions
    ]
    return structs.replace(shown, conditions=tuple(conditions))


def test_a_job_without_a_node_says_what_it_lacks_and_why_it_needs_a_new_pod():
    how, why, next_step, *rest = explained(waiting_job())
    assert "waiting for room" in how
    assert why == f"why:  {NO_NODE[3].strip()}"
    assert mentions(next_step, "add or free a node", "cause of the crash")
    assert "selectors" not in next_step
    assert "worker 2 (now pod first-job-worker-2-5): 1 crash" in rest


@pytest.mark.parametrize(
    ("history", "blames_crash"),
    [
        ({"losses": 1}, False),
        ({"losses": 1, "crashesTotal": 1}, False),
        ({"evictions": 1, "crashesTotal": 1}, False),
        ({"losses": 1, "crashesTotal": 1, "crashes": 1}, True),
    ],
)
def test_after_a_lost_node_only_a_recent_crash_is_blamed(history, blames_crash):
    _, _, next_step, *_ = explained(job(NO_NODE, last_worker={"phase": "Pending", **history}))
    assert mentions(next_step, "add or free a node")
    assert ("crash" in next_step) == blames_crash


def test_the_time_without_nodes_is_not_only_called_restarting():
    shown = structs.replace(job(), job_time=JobTime(training_seconds=60, restart_seconds=40))
    _, why, *_ = explained(shown)
    assert mentions(why, "40%", "waiting for nodes")


@pytest.mark.parametrize("is_pod_ready", [False, True])
def test_the_aggregators_log_is_recommended_only_while_its_pod_and_node_are_up(is_pod_ready):
    shown = job(("Ready", "False", "AggregatorNotReady", "the aggregator has stopped responding"))
    shown = structs.replace(shown, aggregator=structs.replace(shown.aggregator, ready=is_pod_ready))
    _, _, next_step, *_ = explained(shown)
    assert ("backupsync logs" in next_step) == is_pod_ready
    assert is_pod_ready or mentions(next_step, "backupsync events first-job", "node n1")


@pytest.mark.parametrize(("restart_seconds", "has_remedy"), [(0, True), (390, True), (410, False)])
def test_an_exchange_that_is_minor_beside_the_restarts_gets_no_remedy(restart_seconds, has_remedy):
    exchange = {"cause": "communication", "ratio": 0.25, "message": "exchanging", "remedy": "set Int8"}
    shown = job(timeBreakdown={"communicationRatio": 0.25, "findings": [exchange]})
    shown = structs.replace(shown, job_time=JobTime(training_seconds=100, restart_seconds=restart_seconds))
    console = Console(file=io.StringIO(), width=200)
    console.print(render_job(shown))
    for text in ("\n".join(explained(shown)), console.file.getvalue()):
        assert ("Int8" in text) == has_remedy


def test_events_do_not_repeat_a_cause_that_stands_above_them():
    remedy = "lower spec.training.batchSize, raise spec.training.accumulate, or give it more memory"
    other_remedy = "correct the script, which has raised an exception in its first step"
    lacks_room = ("Ready", "False", "Unschedulable", f"worker 2 is pending; cause: out of memory; {remedy}")
    events = [
        event(0, "WorkerReplaced", f"worker {rank} crashed; {ending}")
        for rank, ending in enumerate((remedy, other_remedy, other_remedy))
    ]
    text = "\n".join(explained(job(lacks_room), events))
    assert all(f"worker {rank} crashed" in text for rank in range(3))
    assert text.count(remedy) == text.count(other_remedy) == 1
    assert "as above" not in "\n".join(explained(job(lacks_room), events, everything=True))


def test_old_events_are_left_out_and_the_others_are_dated():
    events = [
        event(30, "FailedMount", "unbound claims", "Pod/first-job-worker-0-1"),
        event(11, "WorkersRestarted", "an old restart\nTraceback\nValueError"),
        event(9, "WorkersRestarted", "a recent restart\n  File train.py\nKeyError"),
        event(
            0, "FailedScheduling", "0/2 nodes: 2 Insufficient example.com/gpu.", "Pod/first-job-worker-2-5"
        ),
    ]
    lines = explained(waiting_job(), events)
    (shown,) = [line for line in lines if " event: " in line]
    assert mentions(shown, f"{events[2].time:%Y-%m-%d %H:%M}", "a recent restart", "KeyError")
    assert "\n".join(lines).count("Insufficient") == 1
    assert "an old restart" in "\n".join(explained(waiting_job(), events, everything=True))


def test_a_failure_has_one_traceback_and_a_cause_without_repetition():
    cause = "rank 1 raised ValueError at ddp.py, line 7: bad sample"
    message = f"{cause}\nTraceback (most recent call last):\n  File ddp.py\nValueError: bad sample"
    failed = ("Failed", "True", "ScriptFailed", message)
    shown = job(failed, ("Stalled", *failed[1:]), state="Failed")
    _, why, next_step, *rest = explained(shown, [event(0, "ScriptFailed", f"{message}!")])
    assert why == f"why:  {cause}"
    assert mentions(next_step, "--resume", "--replace")
    assert "\n".join(rest).count(cause) == 1


STOPPED_EARLY = ("Succeeded", "True", "StoppedEarly", "5 evaluations in a row gave no improvement")
BEST = {"metric": "test_loss", "direction": "Minimize", "value": 1.0, "iteration": 20}


@pytest.mark.parametrize("ending", [STOPPED_EARLY, SUCCEEDED])
@pytest.mark.parametrize(
    "extra",
    [{}, {"remarks": [{"reason": "MiniBatchesLeftOut", "message": LEFT_OUT}]}, {"timeBreakdown": SLOW}],
    ids=["healthy", "with a warning", "slow"],
)
def test_a_job_that_has_kept_its_best_model_leads_to_it(ending, extra):
    _, _, next_step, *_ = explained(job(ending, state="Succeeded", best=BEST, **extra))
    assert "(test_loss 1 at iteration 20) with `backupsync get-model first-job --local --best`" in next_step


def test_early_stopping_without_a_best_model_says_how_to_keep_one():
    _, _, next_step, *_ = explained(job(STOPPED_EARLY, state="Succeeded"))
    assert mentions(next_step, "last model", "`backupsync get-model first-job --local`", "checkpoint.best")
    assert "best" not in explained(job(SUCCEEDED, state="Succeeded"))[2]


def test_a_logged_metric_that_is_also_evaluated_is_called_train():
    text = " ".join(status_text(metrics={"accuracy": 1.0, "tokens": 7.0}).split())
    assert "tokens 7 train accuracy 1 accuracy 0.987" in text


def test_missing_workers_and_a_long_crash_are_stated_in_whole_clauses():
    missing = (
        "2 of 3 workers are missing, so the 3 mini-batches of each update are computed by 1 worker, which "
        "takes about 3 times as long"
    )
    remedy = "lower spec.training.batchSize, raise spec.training.accumulate, or give it more memory"
    crash = f"worker 1 (attempt 2) crashed with exit code 137; {'a long cause, ' * 12}and its end; {remedy}"
    shown = job(
        ("Ready", "True", "Redistributed", missing),
        ("CrashLooping", "True", "WorkersCrash", "worker 1 crashed 2 times"),
    )
    events = [event(1, "WorkerReplaced", f"worker 0 crashed; {remedy}"), event(0, "WorkerReplaced", crash)]
    _, why, _, *rest = explained(shown, events)
    assert why == f"why:  {missing}; worker 1 (attempt 2) crashed with exit code 137; …; {remedy}"
    first_event = next(line for line in rest if " event: " in line)
    assert first_event.endswith('worker 0 crashed; the rest is as in the line "why"')
    assert "a long cause" in rest[-1]


@pytest.mark.parametrize(("ending", "should_wait"), [("", True), (f"; {GAP_NOT_CLOSING}", False)])
def test_waiting_is_advised_only_while_a_worker_can_catch_up(ending, should_wait):
    note = f"worker 1 is catching up with the stream: at mini-batch 149 of 184{ending}"
    _, why, next_step, *_ = explained(job(catchingUp=note))
    assert why == f"why:  {note}"
    assert next_step.startswith("next: wait;") == should_wait
    assert "state_dict" in next_step
