"""A container whose script was stopped exits with 0, but only if the operator can tell that from success."""

import os
import subprocess
import sys

import pytest

from backupsync.runtime import clean_stop, termination_message
from backupsync.runtime.clean_stop import container_exit_code, process_exit_code
from backupsync.runtime.termination_message import SAVE_FAILED, STOPPED_WITH_OTHERS


@pytest.fixture
def message_file(tmp_path):
    path = tmp_path / "termination-log"
    path.touch()
    return path


@pytest.fixture
def environment(message_file):
    return {clean_stop.VARIABLE: "1", termination_message.VARIABLE: str(message_file)}


@pytest.mark.parametrize(
    ("code", "message", "shown"),
    [
        (75, "", 0),
        (75, STOPPED_WITH_OTHERS, 0),
        (75, f"{SAVE_FAILED}: rank 0 raised OSError", 75),
        (0, "", 0),
        (1, "", 1),
        (137, "", 137),
    ],
)
def test_only_a_clean_stop_becomes_0_and_nothing_is_lost(message_file, environment, code, message, shown):
    message_file.write_text(message)
    assert container_exit_code(code, environment) == shown
    assert process_exit_code(shown, message_file.read_text()) == code
    assert message in message_file.read_text()


def test_the_code_stays_under_an_older_operator(message_file, environment):
    del environment[clean_stop.VARIABLE]
    assert container_exit_code(75, environment) == 75
    assert message_file.read_text() == ""


def test_the_code_stays_if_the_message_cannot_be_written(message_file, environment):
    message_file.unlink()
    assert container_exit_code(75, environment) == 75


def test_a_container_that_is_stopped_while_it_starts_exits_with_0(message_file, environment):
    container = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no PID namespace")
    program = "import signal, backupsync.runtime.process as p; p.begin(75); signal.raise_signal(15)"
    subprocess.run([*container, sys.executable, "-c", program], env=os.environ | environment, check=True)
    assert message_file.read_text() == "the script was stopped before it had finished"
