"""What a worker of a DDP job reports about its failed process, and the directory that its workers share."""

import argparse
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from backupsync.planner.lifecycle.state.descriptions import truncate_middle
from backupsync.runtime.termination_message import RankFailure, format_rank_failure, parse_rank_failure, tail
from backupsync.runtime.working_directory import link_program
from backupsync_worker.ddp.launch.rank_files import RankFiles


def raises(message):
    raise RuntimeError(message)


def catches_and_exits():
    try:
        raises("the real error")
    except RuntimeError:
        sys.exit(1)


@pytest.mark.parametrize(
    ("script", "cause", "last_line"),
    [
        (lambda: raises("boom \udcff"), "raised RuntimeError", "boom"),
        (lambda: raises("Duplicate GPU detected : rank 0"), "raised RuntimeError", "one GPU for each"),
        (lambda: sys.exit("no data"), "exited with code 1", "no data"),
        (lambda: argparse.ArgumentParser().parse_args(["--typo"]), "exited with code 2", "--typo"),
        (catches_and_exits, "exited with code 1", "the real error"),
    ],
)
def test_the_last_line_says_why_a_script_failed(tmp_path, script, cause, last_line):
    files = RankFiles(tmp_path)
    with pytest.raises((RuntimeError, SystemExit)) as raised:
        script()
    files.record(3, raised.value)
    failure = files.failure(3, 1)
    assert failure.describe().startswith(f"rank 3 {cause}")
    assert last_line in failure.cause or "Duplicate GPU" in failure.cause
    assert last_line in failure.traceback.splitlines()[-1]


def test_a_failure_deep_in_torch_keeps_the_scripts_line_even_in_an_event(tmp_path):
    model, files = torch.nn.Linear(2, 1), RankFiles(tmp_path)
    for _ in range(10):
        model = torch.nn.Sequential(model)
    with pytest.raises(RuntimeError) as raised:
        model(torch.ones(1, 3))
    files.record(0, raised.value)
    first, *rest = files.failure(0, 1).describe().splitlines()
    assert f"RuntimeError at test_rank_failures.py, line {raised.tb.tb_lineno}: {raised.value}" in first
    assert [line.strip() for line in rest[2:-1]] == ["model(torch.ones(1, 3))", "... (library frames)"]
    event = truncate_middle("\n".join([first, *rest * 20]), 400)
    assert len(event) <= 400
    assert {first, rest[-1]} <= set(event.splitlines()) <= {first, "…", *rest}


def test_a_killed_rank_comes_before_the_peer_that_noticed_it_first(tmp_path):
    error = "RuntimeError: [gloo/transport/tcp/pair.cc:534] Connection closed by peer [127.0.0.1]:4"
    peer = RankFailure(0, 1.0, "raised RuntimeError", error)
    first = min(peer, RankFiles(tmp_path).failure(1, -signal.SIGKILL), key=RankFailure.order)
    assert first.rank == 1
    assert "SIGKILL" in first.cause


def test_a_long_traceback_does_not_push_the_rank_out_of_the_message():
    failure = RankFailure(7, 12.5, "raised ValueError", "frame\n" * 1000 + "ValueError: x")
    parsed = parse_rank_failure(tail(format_rank_failure(failure)))
    assert parsed[:3] == failure[:3]
    assert parsed.traceback.endswith("ValueError: x")


def test_workers_can_prepare_one_working_directory_at_the_same_time(tmp_path):
    program, shared = tmp_path / "program", tmp_path / "shared"
    program.mkdir()
    shared.mkdir()
    for number in range(100):
        (program / f"{number}.py").touch()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(link_program, [program] * 16, [shared] * 16))
    assert len(list(shared.iterdir())) == 100
