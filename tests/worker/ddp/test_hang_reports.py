"""What real ranks print when they stand still, under the user's own launcher."""

import socket
from textwrap import dedent

import pytest
import torch
from ddp_scripts.impatient import impatient_environment
from message_facts import mentions

pytestmark = pytest.mark.integration

CLONES = hasattr(torch.distributed.Store, "clone")
"""In older versions of torch, a rank that blocks its store can only report itself."""
START = """
import pathlib, sys, threading, time
import backupsync_worker.ddp.start

def is_printed(text):
    return any(text in log.read_text() for log in pathlib.Path().glob("*.log"))

def printed(text):
    while not is_printed(text):
        time.sleep(0.1)

def hold(text):
    printed(text)
    time.sleep(3)  # the aggregator looks at the ranks again

def exit_after(text):
    def end_quietly(*error):
        # A rank may notice the end of another before it reads the text itself. Its traceback would then
        # be mistaken for a part of the report.
        if not is_printed(text):
            sys.__excepthook__(*error)
        os._exit(0)

    sys.excepthook = end_quietly

    def watch():
        printed(text)
        os._exit(0)

    threading.Thread(target=watch, daemon=True).start()
"""


@pytest.fixture
def report(launch, tmp_path):
    """Run lines of a script, in a file of their own, and return the output as one line."""

    def run(script, ranks=2):
        (tmp_path / "main.py").write_text(dedent(script).lstrip())
        main = "exec(compile(open('main.py').read(), os.path.abspath('main.py'), 'exec'))"
        output = launch(START + main, [{}] * ranks, **impatient_environment(tmp_path))
        return " ".join(output.split())

    return run


def test_a_rank_that_cleans_up_after_an_exception_shows_its_type_and_line(report):
    script = """
    enable(0); model = wrap(); exit_after("in barrier at main.py")
    try:
        train(model, 3)
        if rank == 1:
            raise MemoryError("a secret")
        train(model, 1)
    finally:
        dist.barrier()
    """
    output = report(script).rpartition("stands still")[2]
    assert mentions(
        output, "rank 1", "handling MemoryError from main.py, line 5", "barrier at main.py, line 8"
    )
    assert "remedy" not in output
    assert "secret" not in output


def test_a_rank_that_left_out_a_backward_pass_gets_its_counts_and_no_remedy(report):
    script = """
    enable(0); model = wrap(); exit_after("in barrier at main.py")
    for step, x in enumerate(torch.utils.data.DataLoader(torch.ones(20, 1))):
        loss = model(x).sum()
        if (rank, step) != (1, 7):
            loss.backward()
    dist.barrier()
    """
    output = report(script, ranks=3).rpartition("stands still")[2]
    assert "rank 1 has fetched 20 batches and begun 19 backward passes" in output
    assert "ranks 0, 2 have fetched 20 batches and begun 20 backward passes" in output
    assert "differ in iteration 7" in output
    assert "remedy" not in output
    assert "out of data" not in output


def test_ranks_that_block_their_store_in_different_groups_show_their_lines(report):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    script = f"""
    dist.barrier(); dist.destroy_process_group(); enable(0); exit_after("in new_group at main.py")
    dist.init_process_group("gloo", "tcp://127.0.0.1:{port}", rank=rank, world_size=world)
    if not hasattr(dist.Store, "clone"):
        backupsync_worker.ddp.start.HANG_SECONDS = 15
    if rank < 2:
        dist.new_group([0, 1])
    dist.new_group([0, 1, 2])
    dist.barrier()
    """
    output = report(script, ranks=3)
    assert mentions(output, "in new_group at main.py, line 7")
    assert mentions(output, "rank 2 has begun to create 2 process groups" if CLONES else "has not moved")
    assert "its machine" not in output


@pytest.mark.parametrize("steps", [0, 3], ids=["before the first step", "in training"])
def test_ranks_that_all_wait_for_a_lock_get_one_note_and_go_on(report, steps):
    script = f"""
    enable(0); model = wrap()
    train(model, {steps})
    hold("at main.py, line 3")
    train(model, 3)
    """
    output = report(script)
    (note,) = (note for note in output.split("backupsync: ") if "at main.py, line 3" in note)
    assert note.startswith("note: no rank has moved")
    assert mentions(note, "ranks 0, 1", "normal during a long")


def test_a_rank_that_outlives_the_aggregator_shows_its_own_line(report):
    script = """
    enable(0); train(wrap(), 3); dist.barrier(); backupsync_worker.ddp.start.HANG_SECONDS = 8
    if rank == 0:
        __import__("atexit")._run_exitfuncs(); os._exit(0)
    exit_after("stack of rank 1")
    threading.Event().wait()
    """
    output = report(script)
    assert mentions(output, "3 iterations", "rank 1 has not moved", "at main.py, line 5")
    assert "trains as plain DDP" not in output


def test_a_rank_that_finishes_early_is_named_although_another_fails_first(report):
    script = """
    import atexit; enable(0); model = wrap()
    try:
        for x in torch.utils.data.DataLoader(torch.ones(20 - 2 * rank, 1) + rank):
            model(x).sum().backward()
    except RuntimeError as error:
        sys.last_value = error  # as Python does when it ends with an exception
    atexit._run_exitfuncs(); os._exit(0)
    """
    output = report(script)
    assert mentions(output, "finished in rank 1", "rank 1 has fetched 18 batches", "rank 0 has fetched 19")


def test_ranks_without_ddp_find_an_aggregator_that_starts_late(launch, tmp_path):
    waits = "import os, time\nwhile not os.path.exists('training'): time.sleep(0.05)\n"
    script = """
    import pathlib, time
    from backupsync_worker.ddp.launch import own_launcher

    own_launcher._ADDRESS_SECONDS = 0
    enable(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def step():
        model(torch.ones(1) + rank).sum().backward()
        dist.all_reduce(connected := torch.tensor(int(own_launcher.Rank.current.connection.is_open)))
        optimizer.step()
        return connected == world

    assert not any([step() for _ in range(5)])
    pathlib.Path("training").touch()
    while not step():
        time.sleep(0.05)
    for _ in range(5):
        step()
    """
    output = launch(script, **impatient_environment(tmp_path, waits))
    assert "iterations in" in output
    assert "warning" not in output
