"""A silent child process is accompanied by lines that reach a log while it runs."""

import subprocess
from contextlib import redirect_stderr, redirect_stdout

import pytest
from images.__main__ import timed

from cluster import progress, tools
from cluster.settings import NodeTimeouts, Settings


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(progress, "INTERVAL_SECONDS", 0.005)
    return tmp_path / "log"


def silent_until_reported(log, title):
    """A shell command that ends once the log has three reports of a step, and fails if they never come."""
    count = f'$(grep -c "^{title}: [0-9]* s so far$" {log})'
    return f"timeout 60 sh -c 'until [ {count} -ge 3 ]; do sleep 0.005; done'"


def test_a_go_build_is_reported_while_it_runs(log, tmp_path, monkeypatch):
    go = tmp_path / "go"
    waiting = silent_until_reported(log, "cluster: building promtool")
    go.write_text(f"#!/bin/sh\n[ $1 = env ] && echo go1.27.0 && exit\n{waiting}\n")
    go.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    with log.open("w") as file, redirect_stderr(file):
        tools.install(Settings(tmp_path, tmp_path, 90, NodeTimeouts()), ["promtool"])

    assert log.read_text().startswith("cluster: building promtool (this can take minutes")


def test_an_image_build_is_reported_while_it_runs(log):
    with log.open("w") as file, redirect_stdout(file), timed("build worker"):
        subprocess.run(["sh", "-c", silent_until_reported(log, "images: build worker")], check=True)

    assert log.read_text().endswith(" s  build worker\n")


def test_an_outer_step_reports_again_after_an_inner_step_has_failed(log):
    with log.open("w") as file, progress.step("outer", stream=file):
        with pytest.raises(subprocess.CalledProcessError), progress.step("inner", stream=file):
            subprocess.run(["sh", "-c", f"{silent_until_reported(log, 'inner')}; false"], check=True)
        subprocess.run(["sh", "-c", silent_until_reported(log, "outer")], check=True)

    assert log.read_text().splitlines()[-1].startswith("outer: ")
