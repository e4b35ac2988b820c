"""The options and the runs that `backupsync plan` accepts."""

import json

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.trace import Gradient

from .plan_runs import call


def test_machines_and_noise_scale_can_be_overridden(trace):
    result = call("--trace", trace(), "--machines", 6, "--noise-scale", 1e6)
    assert "6 machines, gradient noise scale 1,000,000" in result.stdout
    assert "--set aggregation.workers=3 --set aggregation.backupWorkers=3" in result.stdout
    assert "--set training.scaling=None" in result.stdout, "the recommended rate already includes it"
    (hint,) = result.stderr.strip().splitlines()
    assert mentions(hint, "another network", "--exchange")


def test_an_unknown_noise_scale_is_reported(trace):
    result = call("--trace", trace(), "-o", "json")
    assert json.loads(result.stdout)["noiseScale"] == 3
    assert mentions(result.stderr, "unknown", "3", "assumed")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), ["exactly one", "--trace"]),
        (("none", "--virtual", "p.yaml"), ["apply only to a manifest"]),
        (("none", "--exchange", "inf"), ["--exchange inf: must be a finite number"]),
        (("none.yaml", "--link", "1", "--virtual", "none.yaml"), ["cannot be combined with --virtual"]),
        (("none", "--link", "0"), ["--link 0", "0.0001", "Gbit/s"]),
        (("none", "--link", "1", "--exchange", "1"), ["pass only one of them"]),
        (("none",), ["it has no jobs"]),
    ],
)
def test_invalid_input_is_reported(monkeypatch, tmp_path, arguments, expected):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path))
    result = call(*arguments)
    assert result.exit_code == 2
    assert mentions(result.stderr, *expected)


def test_an_exchange_is_refused_where_steps_were_not_timed(trace):
    run = trace()
    run.write_text(run.read_text().replace('"kind":"header"', '"kind":"header","virtual":true'))
    result = call("--trace", run, "--exchange", 1)
    assert (result.exit_code, "--exchange 1: cannot be applied" in result.stderr) == (2, True)


def test_a_plan_for_more_workers_than_a_job_can_have_has_no_options(trace):
    output = call("--trace", trace(updates=40), "--machines", 1001).stdout
    assert "at most 1000 workers" in output and "--set" not in output


def test_a_short_run_is_planned_from_the_step_times_that_it_has(trace):
    def undrawn(line):
        drawn = not isinstance(line, Gradient) or line.rank != 0
        return line if drawn else structs.replace(line, to_the_end=False)

    result = call("--trace", trace(undrawn, updates=14))
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines()[3].split()[:2] == ["2", "1"]


def test_a_link_speed_is_refused_for_a_trace_without_the_size_of_the_model(trace):
    result = call("--trace", trace(), "--link", 10)
    assert result.exit_code == 2 and mentions(result.stderr, "again", "--exchange")
