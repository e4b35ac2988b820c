"""`simulate --sweep-backups`: hand-computed cases, published results and the command."""

import json

import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.inject import Profile
from backupsync_client.cli.app import app
from backupsync_client.simulate.backup_sweep import gain, sweep_backups
from backupsync_client.simulate.comparison import Setting
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import default_iterations

GUMBEL = {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}


def swept(rules, machines, most, iterations=2000):
    profiles = tuple(
        Profile.model_validate({"seed": seed, "stepSeconds": 1.0, "rules": rules}) for seed in range(3)
    )
    shape = JobShape(required=machines, backups=0, iterations=iterations)
    return sweep_backups(Setting(name="x", profiles=profiles), shape, most)


def test_one_slow_machine_is_worth_one_backup():
    result = swept([{"kind": "Persistent", "factor": 3.0, "ranks": [2]}], 5, 2, 200)
    assert [choice.iteration_seconds for choice in result.choices] == [
        pytest.approx(s) for s in (3.0, 1.0, 1.0)
    ]
    assert [choice.gradients_gain for choice in result.choices] == [pytest.approx(g) for g in (1.0, 2.4, 1.8)]
    assert result.best("gradients_gain") == 1
    assert result.best("iterations_gain") == 1, "ties go to the fewest backups"


def test_backups_cost_a_healthy_job_what_they_compute():
    result = swept([{"kind": "Persistent", "factor": 1.0}], 10, 3, 100)
    assert [choice.gradients_gain for choice in result.choices] == [
        pytest.approx(1 - b / 10) for b in range(4)
    ]
    assert result.best("gradients_gain") == 0


def test_published_gains_of_a_language_model_are_met():
    """A public trace of 32 ranks: 1.089, 1.143, 1.172, 1.199 times the iterations for b = 1 to 4, and most
    gradients with b = 2. Its best simple fit is the Gumbel distribution drawn here.
    """
    result = swept([GUMBEL], 32, 4)
    gains = [choice.iterations_gain for choice in result.choices[1:]]
    assert gains == [pytest.approx(published, abs=0.015) for published in (1.089, 1.143, 1.172, 1.199)]
    assert result.best("gradients_gain") == 2
    assert result.best("fourfold_gain") in (2, 3), "for n = 100: b = 2"
    assert result.best("equal_gain") == 4, "for n = 32: b = 4, the most that was tried"


def test_the_noise_scale_weighs_iterations_against_gradients():
    assert gain(1.2, 8, 10, 0.0) == pytest.approx(1.2)
    assert gain(1.2, 8, 10, 1e9) == pytest.approx(1.2 * 0.8)
    assert gain(1.2, 8, 10, 10.0) == pytest.approx(1.2 * 2 / (1 + 10 / 8))


def test_there_is_no_job_of_backups_alone():
    assert [choice.workers for choice in swept([GUMBEL], 3, 9, 20).choices] == [3, 2, 1]


def run(*arguments):
    return CliRunner().invoke(app, ["simulate", *arguments, "--jobs", "1", "--hours", "0.2"])


def test_the_command_prints_a_table_or_json():
    text = run("tail", "gumbel", "--sweep-backups", "2")
    assert text.exit_code == 0, text.output
    lines = text.stdout.splitlines()
    assert mentions(lines[0], "10 machines", "tail")
    assert [line.split("|")[1].strip() for line in lines[4:7]] == ["0", "1", "2"]
    [result, _] = json.loads(run("tail", "gumbel", "--sweep-backups", "2", "-o", "json").stdout)
    assert (result["source"], result["machines"]) == ("tail", 10)
    assert [choice["workers"] for choice in result["choices"]] == [10, 9, 8]


def test_short_steps_are_simulated_for_enough_iterations(tmp_path):
    """A job with steps of 30 ms makes half a million of them in four hours."""
    path = tmp_path / "short.yaml"
    path.write_text("stepSeconds: 0.03\nrules: [{kind: Gumbel, loc: 0.954, scale: 0.1115}]")
    sweep = ["simulate", "--profile", str(path), "--workers", "4", "--sweep-backups", "1", "-o", "json"]
    done = CliRunner().invoke(app, sweep)
    assert mentions(done.stderr, "4 jobs", "20,000 iterations")
    [result] = json.loads(done.stdout)
    [long] = json.loads(CliRunner().invoke(app, [*sweep, "--hours", "0.5"]).stdout)
    for short, exact in zip(result["choices"], long["choices"], strict=True):
        assert short["iterationsGain"] == pytest.approx(exact["iterationsGain"], abs=0.015)


def test_the_default_length_is_four_hours_unless_steps_are_short():
    assert default_iterations(2.0, 60, 120.0) == 7200
    assert default_iterations(0.03) == 20_000
    assert default_iterations(0.03, 60, 120.0) == 48_000, "12 windows"


def test_a_sweep_cannot_be_plotted():
    done = run("tail", "--sweep-backups", "2", "--plot", "x.png")
    assert (done.exit_code, "the plot compares straggler detection rules" in done.stderr) == (2, True)
