"""Termination messages: the end of a traceback, or the job's final status."""

import pytest

from backupsync.protocol.control_api import AggregatorStatus, MemberStatus, Refusal
from backupsync.runtime.termination_message import (
    GUARANTEED_BYTES,
    MAX_BYTES,
    VARIABLE,
    decode_final_status,
    encode_final_status,
    tail,
    write_termination_message,
)

SHARED = 12 * 1024
"""Bytes that a kubelet keeps of a pod's termination messages, split equally among its containers."""


def status(**more):
    fields = {"job": "digits", "uid": "u", "epoch": 2, "phase": "Succeeded", "reason": "Completed"}
    return AggregatorStatus(**(fields | {"iteration": 400, "checkpoint_iteration": 400} | more))


def test_outside_a_container_no_file_is_created(tmp_path):
    assert not write_termination_message("words", {VARIABLE: str(tmp_path / "log")})
    assert not list(tmp_path.iterdir())


def test_a_later_message_replaces_an_earlier_one(tmp_path):
    log = tmp_path / "log"
    log.touch()
    assert write_termination_message("the first, which is longer", {VARIABLE: str(log)})
    assert write_termination_message("the last\n", {VARIABLE: str(log)})
    assert log.read_text() == "the last"


def test_a_directory_at_the_path_is_not_an_error(tmp_path):
    assert not write_termination_message("words", {VARIABLE: str(tmp_path)})


def test_a_long_traceback_keeps_its_last_complete_lines(tmp_path):
    log = tmp_path / "log"
    log.touch()
    lines = [f'  File "program.py", line {n}, in f' for n in range(500)]
    write_termination_message("\n".join([*lines, "ValueError: the end"]), {VARIABLE: str(log)})
    text = log.read_text()
    assert len(text.encode()) <= SHARED // 6
    assert text.startswith('...\n  File "program.py", line ')
    assert text.endswith(", line 499, in f\nValueError: the end")


@pytest.mark.parametrize("text", ["é" * 5000, "x" * 5000, "a\n" + "é" * 5000, "\ud800" * 5000 + "end"])
def test_any_message_fits_and_is_valid_text(text):
    kept = tail(text)
    assert GUARANTEED_BYTES - 50 < len(kept.encode()) <= GUARANTEED_BYTES
    assert kept[-1] in "éxd"


def test_a_short_message_is_not_truncated():
    assert tail(" one\ntwo\n") == "one\ntwo"


def test_the_final_status_round_trips():
    ended = status(evaluation={"accuracy": 0.97}, metrics={"a": 1.0}, loss=0.5)
    assert decode_final_status(encode_final_status(ended)) == ended


def test_members_and_refusals_are_left_out():
    member = MemberStatus(rank=0, attempt=1, start=0, state="Live", phase="push")
    ended = status(members=(member,), refusals=(Refusal("peer", "WrongKey", "no"),))
    assert decode_final_status(encode_final_status(ended)) == status()


@pytest.mark.parametrize(
    "more",
    [
        {"metrics": {f"name-{n}" * 10: 1 / 3 for n in range(64)}},
        {"evaluation": {f"name-{n}" * 10: 1 / 3 for n in range(64)}},
        {"evaluation_problem": "x" * 5000},
        {"message": "x" * 5000},
        {"message": "\x01" * 5000, "metrics": {"x" * 4096: 1.0}, "evaluation_problem": "x" * 5000},
    ],
)
def test_the_final_status_always_fits_and_keeps_its_outcome(more):
    text = encode_final_status(status(**more))
    assert len(text.encode()) <= MAX_BYTES
    read = decode_final_status(text)
    assert (read.phase, read.reason, read.iteration, read.epoch) == ("Succeeded", "Completed", 400, 2)
    assert more.get("message", "").endswith(read.message)


@pytest.mark.parametrize("containers", [1, 3, 4, 6])
@pytest.mark.parametrize(
    "more",
    [
        {"metrics": {f"grad_norm/layer{n}": n + 1 / 3 for n in range(130)}},
        {"evaluation": {f"accuracy/{n}": n + 1 / 3 for n in range(130)}, "loss": 0.5},
        {"message": "x" * 5000},
        {"message": "é\x01" * 2000, "metrics": {f"grad_norm/layer{n}": n + 1 / 3 for n in range(130)}},
    ],
)
def test_the_final_status_survives_truncation_in_a_pod_with_many_containers(more, containers):
    kept = encode_final_status(status(**more)).encode()[: SHARED // containers].decode(errors="replace")
    read = decode_final_status(kept)
    assert (read.phase, read.reason, read.iteration, read.checkpoint_iteration) == (
        "Succeeded",
        "Completed",
        400,
        400,
    )
    assert more.get("message", "")[-200:].endswith(read.message[-200:])


def test_a_truncated_number_is_not_read_as_a_smaller_one():
    whole = encode_final_status(status())
    assert decode_final_status(whole[: whole.index('"iteration":400') + len('"iteration":40')]).iteration == 0


@pytest.mark.parametrize("text", ["", "Traceback", "{}", "[1]", '{"phase": "Succeeded"}', "[" * 10000])
def test_other_text_is_not_decoded_as_a_final_status(text):
    assert decode_final_status(text) is None
