"""`backupsync init` without a template asks for one on a terminal, here a real pseudo-terminal."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from importlib.resources import files

import pytest

from backupsync_client.cli.commands.init import Template

pytestmark = pytest.mark.integration

INIT = [sys.executable, "-P", "-m", "backupsync_client.cli", "init", "new"]
PROMPT = b"Template [program]: "
CTRL_C = b"\x03\n"
"""With Enter, because Python notices a signal that comes just before `input` reads only afterwards."""
CTRL_D = b"\x04"


def on_a_terminal(folder, *answers, options=(), redirected=None):
    """Run the command, type an answer after each prompt, and return its exit code and the screen.

    `redirected` is a file descriptor that is /dev/null instead of the terminal.
    """
    keyboard, terminal = os.openpty()

    def take_the_terminal():
        os.login_tty(os.dup(terminal))
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell's background jobs ignore it
        if redirected is not None:
            os.dup2(os.open(os.devnull, os.O_RDWR), redirected)

    screen = b""
    typed = 0
    with subprocess.Popen([*INIT, *options], cwd=folder, preexec_fn=take_the_terminal) as process:
        os.close(terminal)
        with os.fdopen(keyboard, "r+b", buffering=0) as device, suppress(OSError):  # EIO once it has exited
            while chunk := device.read(4096):
                screen += chunk
                if screen.count(PROMPT) > typed:
                    device.write(answers[typed])
                    typed += 1
    assert typed == len(answers), screen
    return process.returncode, screen.decode()


def written_template(folder):
    script = (folder / "new" / "train.py").read_text()
    sources = files("backupsync_client") / "templates"
    (template,) = (each for each in Template if (sources / f"train_{each}.py").read_text() == script)
    return template


def test_all_templates_are_offered_and_enter_chooses_program(tmp_path):
    code, screen = on_a_terminal(tmp_path, b"\n")
    assert code == 0
    assert all(f"  {template} " in screen for template in Template)
    assert written_template(tmp_path) == "program"


def test_a_template_is_chosen_by_its_number(tmp_path):
    _, screen = on_a_terminal(tmp_path, b"2\n")
    assert f"  2  {written_template(tmp_path)} " in screen


def test_the_question_is_repeated_after_a_wrong_answer(tmp_path):
    _, screen = on_a_terminal(tmp_path, b"keras\n", b" Lightning\n")
    assert "'keras' is not a template" in screen
    assert written_template(tmp_path) == "lightning"


@pytest.mark.parametrize(("key", "expected_code"), [(CTRL_C, 130), (CTRL_D, 2)], ids=["Ctrl-C", "Ctrl-D"])
def test_nothing_is_written_without_an_answer(tmp_path, key, expected_code):
    code, screen = on_a_terminal(tmp_path, key)
    assert code == expected_code
    assert "Traceback" not in screen
    assert not list(tmp_path.iterdir())


def test_the_option_is_an_answer(tmp_path):
    on_a_terminal(tmp_path, options=("--template", "ddp"))
    assert written_template(tmp_path) == "ddp"


@pytest.mark.parametrize("descriptor", [0, 1], ids=["stdin", "stdout"])
def test_a_redirected_command_does_not_ask_and_writes_the_loop(tmp_path, descriptor):
    on_a_terminal(tmp_path, redirected=descriptor)
    assert written_template(tmp_path) == "loop"


def test_an_existing_file_is_reported_before_the_question(tmp_path):
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "job.yaml").touch()
    code, screen = on_a_terminal(tmp_path)
    assert code == 2
    assert "would be overwritten" in screen
