"""Extracting the error output from the log of an exited process."""

import json

from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.runtime.exit_codes import ExitKind
from backupsync_client.local.processes import ErrorShortener, error_output

TRACE = 'Traceback (most recent call last):\n  File "p.py", line 1, in f\nValueError: x'


def test_the_last_traceback_is_preferred():
    log = f"07:15:02.113 INFO worker 3 of digits: joined\n07:15:03.000 ERROR worker: raised\n{TRACE}\n"
    assert error_output(log) == TRACE


def test_a_chained_traceback_is_kept_complete():
    chained = f"{TRACE}\n\nDuring handling of the above exception, another exception occurred:\n\n{TRACE}"
    assert error_output(f"before\n{chained}\n") == chained


def test_without_a_traceback_the_last_error_is_used():
    log = (
        "07:15:02.113 INFO worker 3 of digits: joined\n07:15:03.000 ERROR worker 3 of digits: no class Foo\n"
    )
    assert error_output(log) == "no class Foo"


def test_without_an_error_the_last_lines_are_used():
    assert error_output("".join(f"{n}\n" for n in range(100))) == "95\n96\n97\n98\n99"


def test_a_fatal_interpreter_error_starts_with_its_name():
    log = 'step 7\nFatal Python error: Aborted\n\nThread:\n  File "p.py", line 1\n\nExtension modules: a'
    assert error_output(log).startswith("Fatal Python error: Aborted\n")


def test_terminal_control_characters_are_escaped():
    assert error_output("ValueError: \x1b[2Jgone") == r"ValueError: \x1b[2Jgone"


def test_json_logs_are_read_like_text():
    records = [
        {"level": "INFO", "message": "joined"},
        {"level": "ERROR", "message": "raised", "traceback": TRACE},
    ]
    assert error_output("\n".join(map(json.dumps, records))) == TRACE


def test_multi_line_output_is_shown_once_in_full_and_shortened_elsewhere():
    shortener = ErrorShortener()
    replica = Replica(
        id=ReplicaId("worker", 3, 1), phase="Exited", exit=ExitKind.RETRYABLE, exit_code=1, message=TRACE
    )
    shortener.add(replica)
    assert shortener.shorten(f"worker 3 crashed: {TRACE}") == "worker 3 crashed: ValueError: x"


def test_a_routine_log_line_is_not_given_as_the_cause_of_an_exit():
    assert error_output("loading shard 7\n20:27:25.646 INFO worker 2 of job: joined\n") == "loading shard 7"
