"""`finish()` ends the job, while merely leaving the loop does not."""

import pytest

from backupsync.protocol.wire.messages import (
    AFTER_LOOP,
    Abandoned,
    Commit,
    Evaluated,
    Finished,
    Heartbeat,
    Ready,
    RefusalCode,
    Refused,
)
from backupsync.runtime.exit_codes import Exit
from backupsync_worker.connection.membership import RestartRequired

from .line_training import TRAINING, finish, line_data, square


def ends_when(seen, model, leave=True):
    """A loop that calls finish in iteration `seen`, and then breaks or continues."""

    def body(session):
        session.attach(model, line_data())
        for step in session:
            session.push(square(model, session.batch()))
            if step.iteration == seen:
                session.finish("the loss is small")
                if leave:
                    break

    return body


@pytest.mark.parametrize("leave", [True, False])
def test_finish_ends_the_job_and_waits_for_the_leave_message(aggregator, start, line, leave):
    worker = start(model=line, body=ends_when(4, line, leave))
    aggregator.welcome()
    aggregator.one_iteration(3, 0)
    aggregator.receive(Ready)
    aggregator.parameters(4)
    aggregator.assign(4, 1)
    aggregator.gradient()
    request = aggregator.receive(Finished)
    assert (request.iteration, request.why) == (4, "the loss is small")
    aggregator.assign(5, 2)
    assert aggregator.receive(Abandoned).ticket == 2, "it should compute no more gradients"
    aggregator.parameters(5, section="ema")
    aggregator.evaluate(5)
    assert aggregator.receive(Evaluated).error is None
    aggregator.dismiss()
    worker.join()
    assert worker.session.exit_code == Exit.SUCCESS


def test_an_evaluation_may_end_the_job(aggregator, start):
    def evaluate(model):
        worker.session.finish("good enough")
        return {"accuracy": 0.99}

    worker = start(evaluate=evaluate)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(6, section="ema")
    aggregator.evaluate(6)
    assert aggregator.receive(Evaluated).metrics == {"accuracy": 0.99}
    assert aggregator.receive(Finished).iteration == 6
    finish(aggregator, worker)


def test_a_pass_that_ends_the_job_need_not_push(aggregator, start, line):
    def body(session):
        session.attach(line, line_data())
        for _ in session:
            session.finish()

    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 3)
    assert aggregator.receive(Abandoned).ticket == 3
    assert aggregator.receive(Finished).why == "the program has finished"
    finish(aggregator, worker)


def test_finish_is_resent_to_a_new_aggregator_that_has_lost_nothing(aggregator, start, line):
    worker = start(model=line, body=ends_when(4, line))
    aggregator.welcome()
    aggregator.one_iteration(4, 0)
    aggregator.receive(Finished)
    aggregator.send(Refused(RefusalCode.NOT_JOINED, "join again"))
    aggregator.welcome(epoch=2, iteration=5)
    assert aggregator.receive(Finished).iteration == 4
    finish(aggregator, worker)


def test_the_program_restarts_if_the_updates_it_has_seen_are_lost(aggregator, start, line):
    worker = start(model=line, body=ends_when(4, line))
    aggregator.welcome()
    aggregator.one_iteration(4, 0)
    aggregator.receive(Finished)
    aggregator.send(Refused(RefusalCode.NOT_JOINED, "join again"))
    aggregator.welcome(epoch=2, iteration=2)
    with pytest.raises(RestartRequired, match=r"iteration 4.*resumes.*iteration 2"):
        worker.join()


def test_finish_is_sent_while_the_rest_of_the_script_runs(aggregator, start, line, gate):
    def body(session):
        session.attach(line, line_data())
        for _ in session:
            batch = session.batch()
            session.push(square(line, batch))
            session.finish("enough")
            break
        gate.loss(line, batch)

    worker = start({"program": {"script": "train.py"}}, model=line, body=body)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    assert aggregator.receive(Finished).why == "enough"
    while aggregator.receive(Heartbeat).phase != AFTER_LOOP:
        pass
    gate.open()
    finish(aggregator, worker)


def test_leaving_the_loop_as_the_job_ends_is_a_success(aggregator, start, line):
    """`for step in session: ...; if step.iteration == last: break` beside the same number in the manifest."""

    def body(session):
        session.attach(line, line_data())
        for _ in session:
            session.push(square(line, session.batch()))
            break

    worker = start(model=line, body=body)
    aggregator.welcome()
    aggregator.one_iteration(9, 0)
    aggregator.receive(Ready)
    aggregator.parameters(10, section="ema")
    aggregator.evaluate(10)
    aggregator.receive(Evaluated)
    aggregator.dismiss()
    worker.join()
    assert worker.session.exit_code == Exit.SUCCESS


def test_leaving_the_loop_within_a_mini_batch_returns_it(aggregator, start, line):
    def body(session):
        session.attach(line, line_data())
        for _ in session:
            session.push(square(line, session.batch()))
            break

    worker = start({"training": TRAINING | {"accumulate": 2}}, model=line, body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 3)
    assert aggregator.receive(Abandoned).ticket == 3
    aggregator.receive(Ready)
    aggregator.assign(0, 4)
    worker.join()
    assert worker.session.exit_code is None, "the job should not have ended"
    assert not any(isinstance(message, Commit) for message in aggregator.received)


PROGRAM = """
import torch
from torch import nn
from backupsync_worker import Program, finish


class Line(Program):
    def model(self):
        return nn.Linear(2, 1)

    def dataset(self):
        return [torch.ones(2)] * 8

    def loss(self, model, batch):
        finish("seen enough")
        return model(batch).mean()
"""


def test_a_program_ends_its_job_from_its_loss(aggregator, spawn, tmp_path):
    worker = spawn()
    (tmp_path / "line.py").write_text(PROGRAM)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    assert aggregator.receive(Finished).why == "seen enough"
    aggregator.dismiss()
    assert worker.wait() == Exit.SUCCESS
