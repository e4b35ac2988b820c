"""The worker's log formats and timing measurements."""

import json
import logging
import shutil
import sys
import time

import pytest

from backupsync.runtime import cgroup, cpu_usage, logs
from backupsync_worker.telemetry import step_timing
from backupsync_worker.telemetry.step_timing import RunQueue, Stopwatch, Usage


def record(message="hello %s", *args, error=None):
    info = None
    if error is not None:
        try:
            raise error
        except type(error):
            info = sys.exc_info()
    return logging.LogRecord("backupsync_worker.x", logging.WARNING, __file__, 1, message, args, info)


def test_a_text_log_line_has_time_level_source_and_message():
    line = logs.formatter("text", "worker", {"job": "digits", "rank": 3, "attempt": 2}).format(
        record("lost %s", "it")
    )
    assert line.split(" ", 1)[1] == "WARNING worker 3 (attempt 2) of digits: lost it"


def test_text_of_a_role_without_rank_names_the_role():
    line = logs.formatter("text", "aggregator", {"job": "digits"}).format(record("up"))
    assert line.endswith("WARNING aggregator of digits: up")


def test_json_holds_every_field_and_the_traceback_on_one_line():
    line = logs.formatter("json", "worker", {"job": "d", "rank": 3}).format(
        record("bad", error=KeyError("label"))
    )
    assert "\n" not in line
    output = json.loads(line)
    assert (output["level"], output["message"], output["job"], output["rank"]) == ("WARNING", "bad", "d", 3)
    assert "KeyError: 'label'" in output["traceback"]
    assert output["time"].endswith("+00:00")


@pytest.fixture
def root_logger():
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    yield root
    logging.captureWarnings(False)
    root.handlers[:] = handlers
    root.setLevel(level)


def test_logs_go_to_the_current_stderr(root_logger, capsys):
    root_logger.handlers.clear()
    logs.configure("text", "worker", job="d", rank=0, attempt=0)
    logging.getLogger("x").info("seen")
    logging.getLogger("x").debug("unseen")
    assert capsys.readouterr().err.endswith("INFO worker 0 of d: seen\n")


INSTALLED = "/env/lib/python3.12/site-packages"


def log_from(file, name, level="info"):
    code = f"import logging; logging.getLogger({name!r}).{level}('the line')"
    exec(compile(code, file, "exec"))


@pytest.mark.parametrize(
    ("file", "name", "level", "is_shown"),
    [
        (f"{INSTALLED}/httpx/_client.py", "httpx", "info", False),
        ("/usr/lib/python3/dist-packages/botocore/credentials.py", "botocore.credentials", "info", False),
        (f"{INSTALLED}/open_clip/factory.py", "", "info", False),
        (f"{INSTALLED}/httpx/_client.py", "httpx", "warning", True),
        ("/code/train.py", "train", "info", True),
        ("/code/train.py", "", "info", True),
        (f"{INSTALLED}/accelerate/logging.py", "train", "info", True),
        (f"{INSTALLED}/backupsync_worker/session.py", "backupsync_worker.session", "info", True),
        (f"{INSTALLED}/my_project/data.py", "my_project.data", "info", True),
    ],
)
def test_only_the_info_lines_of_libraries_are_hidden(
    root_logger, capsys, monkeypatch, file, name, level, is_shown
):
    monkeypatch.setattr(logs, "_program_packages", set())
    root_logger.handlers.clear()
    logs.configure("text", "worker")
    logs.add_program_packages(["my_project"])
    log_from(file, name, level)
    assert ("the line" in capsys.readouterr().err) == is_shown


@pytest.mark.parametrize("configured", ["", "library"])
def test_a_level_that_the_program_sets_shows_a_librarys_lines(root_logger, capsys, configured):
    root_logger.handlers.clear()
    logs.configure("text", "worker")
    logging.getLogger(configured).setLevel(logging.INFO)
    log_from(f"{INSTALLED}/library/client.py", "library.client")
    logging.getLogger(configured).setLevel(logging.NOTSET)
    assert "the line" in capsys.readouterr().err


def test_a_handler_of_the_program_gets_a_librarys_lines(root_logger, tmp_path):
    root_logger.handlers.clear()
    logs.configure("text", "worker")
    with (tmp_path / "log").open("w") as file:
        root_logger.addHandler(logging.StreamHandler(file))
        log_from(f"{INSTALLED}/httpx/_client.py", "httpx")
    assert (tmp_path / "log").read_text() == "the line\n"


def test_time_outside_data_and_push_counts_as_compute(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    watch = Stopwatch(began=100.0)
    now[0] = 101.0
    with watch.measure("data"):
        now[0] = 103.0
    with pytest.raises(KeyError), watch.measure("push"):
        now[0] = 107.0
        raise KeyError
    now[0] = 115.0
    taken = watch.timing()
    assert (taken.data, taken.push, taken.compute) == (2.0, 4.0, 9.0)


def test_a_wait_for_parameters_in_the_dataset_counts_neither_as_data_nor_as_compute(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    watch = Stopwatch(began=100.0)
    with watch.measure("data"):
        now[0] = 107.0
        watch.began += 5.0  # as `await_parameters` does
    now[0] = 110.0
    assert (watch.timing().data, watch.compute) == (2.0, 3.0)


def test_cpu_time_is_of_this_gradient_alone(monkeypatch):
    usages = iter([Usage(10.0, 4.0, 1.0), Usage(12.0, 4.5, 1.0)])
    monkeypatch.setattr(step_timing.Usage, "now", staticmethod(lambda: next(usages)))
    taken = Stopwatch(_usage=step_timing.Usage.now()).timing()
    assert (taken.cpu, taken.run_queue, taken.throttled) == (2.0, 0.5, 0.0)


def test_threads_that_have_ended_hide_no_other(tmp_path, monkeypatch):
    def begin(thread, seconds):
        (tmp_path / thread).mkdir()
        (tmp_path / thread / "schedstat").write_text(f"0 {seconds}000000000 1")

    monkeypatch.setattr(step_timing, "_RESCAN_SECONDS", 0.0)
    begin("1", 2)
    (tmp_path / "ended-meanwhile").mkdir()
    queue = RunQueue(str(tmp_path))
    assert queue.seconds() == 2.0
    begin("2", 3)
    assert queue.seconds() == 5.0
    shutil.rmtree(tmp_path / "1")
    assert queue.seconds() == 3.0


def test_the_cpu_counters_keep_the_waits_of_threads_that_have_ended(tmp_path):
    def set_wait(thread, seconds):
        (tmp_path / thread).mkdir(exist_ok=True)
        (tmp_path / thread / "schedstat").write_text(f"0 {seconds}000000000 1")

    counters = cpu_usage.CpuCounters(tmp_path)
    set_wait("1", 2)
    set_wait("2", 3)
    (tmp_path / "ended-meanwhile").mkdir()
    assert counters.read().queued == 5.0
    shutil.rmtree(tmp_path / "1")
    set_wait("2", 4)
    assert counters.read().queued == 6.0
    assert cpu_usage.CpuCounters(tmp_path / "missing").read().queued == 0.0


def test_missing_kernel_counters_read_as_zero(monkeypatch):
    monkeypatch.setattr(cgroup, "_cpu_stat", lambda: None)
    assert cgroup.throttled_seconds() == 0.0
    assert RunQueue().seconds() >= 0.0
