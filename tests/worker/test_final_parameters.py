"""After its loop, a script's model holds the job's final parameters."""

import pytest
import torch

from backupsync.protocol.wire.messages import Parameters, Ready, Region
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync.runtime.exit_codes import Exit

from .line_training import line_data, square

FINAL = torch.tensor([5.0, 6.0])


@pytest.fixture
def moving():
    """The section that holds `FINAL` as the weight."""
    return FINAL.numpy().tobytes() + bytes(120)


def worker_at_end(aggregator, start, line, *, shared=False):
    """A worker that has pushed its last gradient, and the parameters it sees after its loop."""
    found = []

    def body(session):
        session.attach(line, line_data())
        for _ in session:
            session.push(square(line, session.batch()))
        found.append(line.weight.detach().flatten().clone())

    aggregator.memory = SharedMemory(12) if shared else None
    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.receive(Ready)
    return worker, found


@pytest.mark.parametrize("shared", [True, False])
def test_final_parameters_are_loaded_when_the_loop_ends(aggregator, start, line, moving, shared):
    worker, found = worker_at_end(aggregator, start, line)
    if shared:
        memory = SharedMemory(len(moving))
        memory.data[:] = moving
        aggregator.share_parameters(1, memory)
    else:
        aggregator.parameters(1, moving)
    aggregator.dismiss(result=1)
    worker.join()
    assert torch.equal(found[0], FINAL)


def test_a_worker_that_is_sent_no_final_parameters_keeps_its_last_ones(aggregator, start, line):
    worker, found = worker_at_end(aggregator, start, line)
    aggregator.dismiss()
    worker.join()
    assert not found[0].any(), "should be the parameters of its last ticket"
    assert worker.session.exit_code == Exit.SUCCESS


def test_the_worker_does_not_wait_for_final_parameters_from_an_aggregator_that_is_gone(
    aggregator, start, line, moving
):
    worker, found = worker_at_end(aggregator, start, line)
    gone = Region("/proc/0/fd/0", 1, len(moving))
    aggregator.send(Parameters(aggregator.epoch, 1, "moving", 0, len(moving), gone))
    aggregator.dismiss(result=1)
    aggregator.disconnect()
    with pytest.raises(ConnectionError, match=r"final parameters.*model\.safetensors"):
        worker.join()
    assert (found, worker.session.succeeded) == ([], False), "the code after the loop must not run"


def test_a_script_may_convert_its_model_after_it_has_left_its_loop(aggregator, start, line, moving, caplog):
    def body(session):
        session.attach(line, line_data())
        for _ in session:
            session.push(square(line, session.batch()))
            break
        line.half()

    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.receive(Ready)
    aggregator.parameters(1, moving)
    aggregator.dismiss(result=1)
    worker.join()
    assert worker.session.succeeded
    assert "FinalParametersMissing" in caplog.text
