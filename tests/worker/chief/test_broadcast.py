"""Every worker gets the chief's values at the same calls, however late it starts."""

import pytest
import torch
from message_facts import mentions

pytestmark = pytest.mark.integration

WEIGHTED = """
import psutil, signal
from backupsync import broadcast

def first_time(name):
    return backupsync.job_uid() and os.system(f"mkdir {name} 2>/dev/null") == 0

def chiefs(value):
    return broadcast(value if is_chief() else None)

x, y = data.tensors
if is_chief():
    broadcast("only the chief makes this call")
if is_chief():
    scale = broadcast(0.5)
    shift = broadcast(torch.full((1_500_000,), 0.25))
else:
    scale = broadcast(None)
    shift = broadcast(None)
first = 0
if Path(f"checkpoint{backupsync.job_uid()}").exists() and LOADS:
    first, state = torch.load(f"checkpoint{backupsync.job_uid()}")
    model.load_state_dict(state)
prepare(model, accumulate=2)
for epoch in range(first, 6):
    weights = [chiefs(1 / (1 + epoch // 2 + part)) for part in range(2)]
    for weight in weights:
        backward(lambda: weight * scale * mse_loss(model(x), y + weight * shift[-1]), step=epoch)
        if broadcast(False):
            break
    optimizer.step()
    optimizer.zero_grad()
    if is_chief():
        torch.save((epoch + 1, model.state_dict()), f"checkpoint{backupsync.job_uid()}")
    if epoch == 2 and DIES and first_time("killed"):
        os.kill(VICTIM, signal.SIGKILL)
torch.save(model.state_dict(), "result.pt")
"""
AGGREGATOR = """next(
    one.pid for one in psutil.Process().parent().children() if "aggregator" in str(one.cmdline())
)"""
FAULTS = [
    pytest.param("not is_chief()", "os.getpid()", "True", id="a new worker loads a later checkpoint"),
    pytest.param("is_chief()", "os.getpid()", "is_chief()", id="workers catch up with a resumed chief"),
    pytest.param("not is_chief()", "os.getpid()", "False", id="a new worker replays"),
    pytest.param("is_chief()", AGGREGATOR, "False", id="a new aggregator"),
]


@pytest.mark.parametrize(("dies", "victim", "loads"), FAULTS)
def test_a_job_with_broadcasts_trains_as_the_script_does_alone(scripts, dies, victim, loads):
    lines = WEIGHTED.replace("DIES", dies).replace("VICTIM", victim).replace("LOADS", loads)
    torch.testing.assert_close(scripts.train(lines), scripts.alone(lines))
    assert (scripts.job.directory / "killed").exists()
    assert "BroadcastNotReceived" not in scripts.warnings


def test_phases_that_the_chief_ends_early_get_their_own_values(scripts):
    lines = """
        model, loader = prepare(model, DataLoader(data, batch_size=4), accumulate=2)
        for phase in range(3):
            for epoch in range(3):
                shift = backupsync.broadcast(phase - epoch if is_chief() else None)
                for index, (x, y) in enumerate(loader):
                    backward(lambda: mse_loss(model(x), y + shift))
                    if index % 2:
                        optimizer.step()
                        optimizer.zero_grad()
                    if backupsync.broadcast(is_chief() and index == 5):
                        break
                if is_chief() and epoch == phase:
                    break
        torch.save(model.state_dict(), "result.pt")
    """
    torch.testing.assert_close(scripts.train(lines), scripts.alone(lines))
    assert "BroadcastNotReceived" not in scripts.warnings


def test_a_job_stops_while_a_worker_waits_for_the_chief(scripts):
    job = scripts.job
    (job.directory / "train.py").write_text(
        "import os, signal, backupsync\n"
        "backupsync.broadcast(1)\n"
        "signal.pause() if backupsync.is_chief() else os.system('touch waiting')\n"
        "backupsync.broadcast(2)\n"
    )
    job.write_with_chief("train.py", aggregation={"workers": 1}, processes=2).start()
    job.wait((job.directory / "waiting").exists)
    job.stop()
    assert job.status.phase == "Suspended"
    assert [rank.attempts for rank in job.status.ranks] == [1]


def test_a_worker_restarts_with_its_chief_and_forgets_the_earlier_values(scripts):
    lines = """
        chief = backupsync.broadcast(os.getpid())
        resumed = is_chief() and Path("killed").exists()
        prepare(model)
        def forward():
            backupsync.log(chief=chief)
            return model(torch.ones(3)).sum()
        for step in range(2 * resumed, 4):
            if step == 2 and is_chief() and not resumed:
                Path("killed").touch()
                os.kill(chief, 9)
            backward(forward, step=step)
            optimizer.step()
        torch.save((backupsync.logged_metrics()["chief"], chief), "result.pt")
    """
    seen, sent = scripts.train(lines, processes=2)
    assert seen == sent
    assert [(rank.restarts_total, rank.crashes_total) for rank in scripts.job.status.ranks] == [(1, 0)]


def test_a_broadcast_that_comes_too_late_warns_and_one_in_the_forward_pass_fails(scripts):
    message = scripts.failure("""
        prepare(model, accumulate=2)
        for batch in range(8):
            backupsync.broadcast(batch)
            backward(lambda: model(torch.ones(3)).sum() * (batch < 6 or backupsync.broadcast(2)))
            if batch % 2:
                optimizer.step()
    """)
    assert mentions(message, "train.py, line", "outside the forward pass")
    assert "BroadcastNotReceived" in scripts.warnings


def test_an_object_that_cannot_be_sent_is_refused(scripts):
    assert mentions(
        scripts.as_chief("backupsync.broadcast([optimizer])").output, "train.py, line", "type SGD"
    )
