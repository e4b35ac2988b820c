"""`make paper`: its statistics, and that it runs."""

import copy
import math
import re
import shutil
import subprocess
import sys
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from backupsync.report.model import EvaluationPoint

needs_gymnasium = pytest.mark.skipif(not find_spec("gymnasium"), reason="the extra `models` is not installed")


def test_the_interval_uses_students_t(bench):
    assert str(bench("paper.analysis").Mean.of([1, 2, 3, 4, 5])) == "3.0 ± 2.0"


@pytest.mark.parametrize(("half", "times"), [(1, (1 / 4, 1 / 5, 1 / 3)), (6, (1 / 4, 1 / 10, math.inf))])
def test_a_speedup_becomes_a_ratio_of_times(bench, half, times):
    assert bench("paper.analysis").Mean(4, half).reciprocal() == times
    assert "not reached" in f"{bench('paper.analysis').Mean(math.inf, half).reciprocal():.2f}"


@pytest.mark.parametrize(
    ("ours", "text"),
    [
        ([9, 19.1, 28.9], "holds"),
        ([11, 21.1, 30.9], "**does not hold**"),
        ([9.9, 19.9, 25], "inconclusive"),
        ([1, 1, math.inf], "inconclusive"),
        ([math.inf] * 3, "**does not hold**"),
    ],
)
def test_a_claim_is_tested_paired_by_seed(bench, ours, text):
    assert bench("paper.analysis").verdict(ours, [10, 20, 30]) == text


@pytest.mark.parametrize(
    ("metric", "target", "when"),
    [
        ("loss", 2.5, (12.5, 25)),
        ("loss", 4, (10, 20)),
        ("loss", 0, (math.inf,) * 2),
        ("accuracy", -2, (15, 30)),
    ],
)
def test_the_time_to_a_target_is_interpolated_between_evaluations(bench, metric, target, when):
    points = [
        EvaluationPoint(
            wall_seconds=2 * n, iteration=n, examples=0, metrics={"loss": loss, "accuracy": -loss}
        )
        for n, loss in ((10, 3), (20, 1))
    ]
    assert bench("paper.analysis").reached(SimpleNamespace(evaluations=points), metric, target) == when


@pytest.mark.parametrize(
    ("ours", "text"),
    [
        ([5, 10.1, 14.9], "holds: 0.50 (0.49 to 0.51)"),
        ([20, 40.4, 59.6], "**does not hold**: 2.00 (1.96 to 2.04)"),
        ([10, 20.2, 29.8], "no difference: 1.00 (0.98 to 1.02)"),
        ([5, 20, 60], "inconclusive: 1.00 (0.18 to 5.59)"),
    ],
)
def test_a_ratio_of_times_has_a_verdict_and_an_interval(bench, ours, text):
    ratio = bench("paper.analysis").Interval.of_ratios(ours, [10, 20, 30])
    assert f"{ratio.verdict(1, 0.1)}: {ratio:.2f}" == text


@needs_gymnasium
def test_publishing_replaces_an_experiments_table_and_nothing_else(bench, tmp_path):
    main = bench("paper.__main__")
    for page in main.PAGES:
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(main.ROOT / page, tmp_path / page)
    names = [*main.EXPERIMENTS, "dropping-details", "models-details"]
    for name in names:
        main.publish(tmp_path, name, [f"new {name}", ""])
    old, new = ("".join((root / page).read_text() for page in main.PAGES) for root in (main.ROOT, tmp_path))
    tables = re.compile(r"(?s)<!-- ([a-z-]+) -->\n(.*?)<!-- end -->")
    assert sorted(tables.findall(new)) == sorted((name, f"new {name}\n\n") for name in names)
    assert tables.sub("", new) == tables.sub("", old)
    with pytest.raises(LookupError, match="<!-- unknown -->"):
        main.publish(tmp_path, "unknown", [])


@needs_gymnasium
def test_batched_runs_equal_real_runs_in_virtual_time(bench, tmp_path):
    models = bench("paper.sync_vs_async")
    modes = (
        ({"workers": 96, "backupWorkers": 4}, {}),
        ({"mode": "Async", "workers": 100, "maxStaleness": 120}, {"clipNorm": 1.0}),
    )
    with closing(bench("paper.runner").Runner(tmp_path, 1, quick=False)) as runner:
        for aggregation, training in modes:
            setup = models.setup_of(models.MODELS[2], 384, aggregation).with_training(**training)
            setup = setup.with_optimizer(lr=0.001)
            real, batched = (run(setup, 1).evaluations[-1] for run in (runner.run, runner.batched))
            assert (batched.iteration, batched.wall_seconds) == (real.iteration, real.wall_seconds)
            assert batched.metrics == pytest.approx(real.metrics, rel=1e-4)


@needs_gymnasium
def test_batched_rollouts_equal_those_of_the_ppo_example(bench, monkeypatch):
    import torch

    models, tasks = bench("paper.sync_vs_async"), bench("paper.batched_tasks")
    setup = models.setup_of(models.MODELS[3], 100, {"workers": 4})
    task = tasks.task_of(setup.job(1)[0].spec, setup.manifest.parent)
    games, states = copy.deepcopy(task._games), task._states.copy()
    weights = torch.nn.utils.parameters_to_vector(task.model.parameters())
    batched = task._play(tasks.Replicas(task.model, weights), np.arange(4), np.ones(4, bool))
    resets = []
    for rank, game in enumerate(games):
        actions = iter(batched[1][rank])
        monkeypatch.setattr(torch.distributions.Categorical, "sample", lambda _, a=actions: next(a))
        player = task._script["Player"]()
        player.game = SimpleNamespace(
            step=game.step, reset=lambda seed, g=game: resets.append(g) or g.reset()
        )
        player.state = torch.tensor(states[rank])
        torch.testing.assert_close(player.play(task.model, 32), [column[rank] for column in batched])
    assert resets, "no rollout had the end of an episode"


@pytest.mark.integration
@needs_gymnasium
def test_an_adaptive_rate_gains_more_from_32_workers_than_a_linear_or_an_unchanged_one(tmp_path):
    command = [sys.executable, "-m", "paper", "--quick", "--figures=rates", "--seeds=2", f"--out={tmp_path}"]
    subprocess.run(command, cwd=Path(__file__).parents[2] / "bench", check=True)
    cells = (tmp_path / "rates.md").read_text().splitlines()[-1].strip("| ").split(" | ")
    workers, adaptive, linear, unchanged = (float(cell.split()[0]) for cell in cells)
    assert workers == 32
    assert adaptive < min(linear, unchanged)
    assert (tmp_path / "rates.png").read_bytes().startswith(b"\x89PNG")
