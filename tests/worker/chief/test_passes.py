"""Workers follow the chief through its loaders, passes and phases, whenever they start."""

import textwrap

import pytest
import torch
from message_facts import mentions

from backupsync.report import from_trace

pytestmark = pytest.mark.integration

COMMON = """
import contextlib, itertools
from backupsync import world_size

results, steps = [], 0

def loader_of(slope, examples=12):
    x = data.tensors[0][:examples]
    return prepare(model, DataLoader(TensorDataset(x, slope * x[:, :1]), 4 // world_size()))[1]

def train(x, y, factor=1.0):
    global steps
    optimizer.zero_grad()
    loss = backward(lambda: mse_loss(model(x), factor * y), step=steps).item()
    optimizer.step()
    results.append(loss)
    steps += 1
    return loss

def kill_once(chief=False):
    if backupsync.job_uid() and is_chief() == chief:
        with contextlib.suppress(FileExistsError):
            os.mkdir(f"killed-{chief}")
            os.kill(os.getpid(), 9)
"""
SCRIPTS = {
    "the chief stops a phase, an epoch and a fold early": """
        def fit(slope, epochs, examples):
            loader = loader_of(slope, examples)
            for epoch in range(epochs):
                for x, y in loader:
                    train(x, y)
                if is_chief() and epoch == 2:
                    break
        fit(1.0, 50, 12)
        fit(-3.0, 2, 18)
        loader = loader_of(2.0)
        for fold in range(3):
            for epoch in range(4):
                for index, (x, y) in enumerate(loader):
                    train(x, y, fold - epoch)
                    if is_chief() and index == fold:
                        break
                if fold == 2:
                    kill_once()
                if is_chief() and epoch == 1:
                    break
    """,
    "a new worker gets the losses that it has missed": """
        loader, best, bad = loader_of(1.0, 32), float("inf"), 0
        for epoch in range(20):
            if epoch == 18:
                kill_once()
            total = 0.0
            for x, y in loader:
                total += train(x, y, 1 + min(best, 1.0) / 100)
            best, bad = (total, 0) if total < best else (best, bad + 1)
            if bad == 3:
                break
        assert epoch == 19
    """,
    "the chief runs some epochs from another line": """
        loader, profiler = loader_of(1.0), contextlib.nullcontext() if is_chief() else None
        def run_epoch(verbose=False):
            for x, y in loader:
                train(x, y)
        for epoch in range(3):
            if profiler and epoch == 1:
                with profiler:
                    run_epoch()
            else:
                run_epoch()
        if is_chief():
            run_epoch(verbose=True)
        else:
            run_epoch()
    """,
    "two phases share an endless loader": """
        assert isinstance(itertools.cycle("ab"), itertools.cycle)
        batches = itertools.cycle(loader_of(1.0))
        for factor in (1.0, -2.0):
            for step in range(20):
                train(*next(batches), factor)
                if is_chief() and step == 7:
                    break
    """,
    "the script looks at batches and skips some by their index": """
        loader = loader_of(1.0, 32)
        for epoch in range(3):
            for index, (shown, _) in enumerate(loader):
                if index == 2:
                    break
            for index, (x, y) in enumerate(loader):
                if index < epoch or index == 5:
                    continue
                train(x, y)
                if is_chief() and index == 3:
                    next(iter(loader))
    """,
    "only the chief resumes, in the second phase": """
        first = (0, 0)
        if is_chief() and os.path.exists("killed-True"):
            first, results, weights = torch.load("last.pt")
            steps = len(results)
            model.load_state_dict(weights)
        for phase in range(first[0], 2):
            loader = loader_of(1.0 - 3 * phase)
            for epoch in range(first[1] if phase == first[0] else 0, 9):
                for x, y in loader:
                    train(x, y)
                if is_chief():
                    torch.save([(phase, epoch + 1), results, model.state_dict()], "last.pt")
                    if phase == 1:
                        kill_once(chief=True)
                    if epoch == 2:
                        break
    """,
}


def script(lines):
    return f"{COMMON}{textwrap.dedent(lines)}\ntorch.save(results, 'result.pt')"


@pytest.mark.parametrize("name", SCRIPTS)
def test_every_step_has_the_loss_that_it_has_in_a_single_process(name, scripts):
    expected = scripts.alone(script(SCRIPTS[name]))
    assert scripts.train(script(SCRIPTS[name]), workers=2) == pytest.approx(expected, abs=1e-5)
    assert not scripts.warnings & {"WorkerInOtherLoop", "DataDiffers", "LoaderReadAhead"}
    report = from_trace(scripts.job.trace)
    assert report.coverage > 0.9
    assert "DataNeverApplied" not in {remark.reason for remark in report.remarks}


def test_a_loop_without_a_loader_follows_the_chief_too(scripts):
    lines = script("""
        prepare(model)
        for factor in (1.0, -2.0):
            for step in range(20):
                train(*data[step : step + 2], factor)
                if is_chief() and step == 4:
                    break
    """)
    expected = scripts.alone(lines)
    assert scripts.train(lines) == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("accumulate", [1, 2])
def test_every_pass_uses_each_example_once(accumulate, scripts):
    passes = scripts.train(
        f"""
        model, passes = nn.Embedding(100, 1), []
        for ids, size in (torch.arange(27), 4), (torch.arange(27, 100), 3):
            model, loader = prepare(model, DataLoader(ids, size, shuffle=True), accumulate={accumulate})
            for epoch in range(3):
                passes.append([])
                for x in loader:
                    model.zero_grad()
                    backward(lambda: (model(x)[:, 0] * (x + 1)).mean())
                    if is_chief() and model.weight.grad is not None:
                        passes[-1] += model.weight.grad[:, 0].nonzero()[:, 0].tolist()
        torch.save(passes, "result.pt")
        """,
        workers=3,
    )
    assert list(map(sorted, passes)) == 3 * [list(range(27))] + 3 * [list(range(27, 100))]
    assert passes[0] != passes[1]


@pytest.mark.parametrize("broken", [0, 13, 31])
def test_continue_skips_a_broken_batch(broken, scripts):
    lines = f"""
        data.tensors[0][{broken}] = float("nan")
        optimizer = torch.optim.Adam(model.parameters(), 0.05)
        model, loader = prepare(model, DataLoader(data, 4))
        for epoch in range(3):
            for x, y in loader:
                if x.isnan().any():
                    continue
                optimizer.zero_grad()
                backward(lambda: mse_loss(model(x), y))
                optimizer.step()
        torch.save(model.state_dict(), "result.pt")
    """
    expected = scripts.alone(lines)
    torch.testing.assert_close(scripts.train(lines), expected)


def test_break_skips_a_short_last_batch(scripts):
    lines = """
        model, loader = prepare(model, DataLoader(data, 10))
        for epoch in range(3):
            for x, y in loader:
                if len(x) < 10:
                    break
                optimizer.zero_grad()
                backward(lambda: mse_loss(model(x), y + epoch))
                optimizer.step()
        if is_chief():
            torch.save(model.state_dict(), "result.pt")
    """
    expected = scripts.alone(lines)
    torch.testing.assert_close(scripts.train(lines), expected)


def test_a_worker_without_a_loader_may_skip_any_step(scripts):
    lines = """
        prepare(model)
        for step in range(8):
            if step in (3, 7) and not (backupsync.job_uid() and is_chief()):  # it has drawn a broken batch
                continue
            optimizer.zero_grad()
            backward(lambda: mse_loss(model(data[step][0]), data[step][1]))
            optimizer.step()
        if is_chief():
            torch.save(model.state_dict(), "result.pt")
    """
    expected = scripts.alone(lines)
    torch.testing.assert_close(scripts.train(lines), expected)


@pytest.mark.parametrize(
    ("loop", "statistics", "cause"),
    [
        ("for epoch in range(9)", "sum(losses) / len(losses)", "ZeroDivisionError"),
        ("while True", "pass", "does not end"),
    ],
)
def test_a_worker_that_cannot_follow_the_chief_names_the_remedy(loop, statistics, cause, scripts):
    lines = f"""
        for slope in (1.0, 2.0):
            loader = loader_of(slope)
            {loop}:
                losses = []
                for x, y in loader:
                    losses.append(train(x, y))
                {statistics}
                if is_chief():
                    break
    """
    assert mentions(scripts.failure(script(lines)), cause, "backupsync.broadcast")
