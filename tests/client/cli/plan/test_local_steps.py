"""When `backupsync plan` recommends local steps, and the settings that change with them."""

import json

import pytest
from message_facts import mentions

from .plan_runs import call, exchanges_of, pasted


@pytest.mark.parametrize(("exchange", "steps"), [(0.01, 1), (0.5, 16), (3.0, 64)])
def test_the_longer_an_exchange_takes_the_more_local_steps_are_advised(trace, exchange, steps):
    expected = f"try aggregation.localSteps: {steps}," if steps > 1 else "leave aggregation.localSteps at 1."
    assert expected in call("--trace", trace(exchanges_of(exchange))).stdout


def test_returning_to_one_local_step_drops_the_local_step_settings(trace, tmp_path):
    local = {
        "localSteps": 4,
        "localState": "Reset",
        "outerOptimizer": {"lr": 1},
        "wire": {"compression": "Int8"},
    }
    run = trace(exchanges_of(0.001), aggregation=local, scaling="None", optimizer={"name": "AdamW", "lr": 1})
    aggregation = pasted(call("--trace", run), tmp_path / "job.yaml").spec.aggregation
    assert (aggregation.steps, aggregation.wire.packs) == (1, True)


@pytest.mark.parametrize("machines", [3, 30])
def test_the_exchange_option_predicts_slow_links_from_a_single_host_run(trace, machines):
    run = trace(exchanges_of(0.001))
    assert mentions(call("--trace", run).stderr, "another network", "--exchange")
    result = call("--trace", run, "--exchange", 0.5, "--machines", machines)
    assert "communication 500 ms: try aggregation.localSteps: 16," in result.stdout
    assert "--exchange" not in result.stderr


def test_returning_to_one_local_step_restores_the_default_first_beta(trace, tmp_path):
    optimizer = {"name": "AdamW", "lr": 1, "betas": [0.5, 0.99]}
    run = trace(exchanges_of(0.001), aggregation={"localSteps": 4}, scaling="None", optimizer=optimizer)
    spec = pasted(call("--trace", run), tmp_path / "job.yaml").spec
    assert spec.training.optimizer.keywords == {"betas": [0.9, 0.99]}


def test_a_low_decay_does_not_vanish_with_many_local_steps(trace, tmp_path):
    job = pasted(call("--trace", trace(exchanges_of(3.0), emaDecay=0.5)), tmp_path / "job.yaml")
    assert job.spec.training.ema_decay == 0.01


def test_advised_local_steps_can_be_pasted_and_keep_the_length_of_the_job(trace, tmp_path):
    training = {"iterations": 6400, "emaDecay": 0.999, "optimizer": {"name": "AdamW", "lr": 0.1}}
    job = pasted(call("--trace", trace(exchanges_of(3.0), **training)), tmp_path / "job.yaml")
    spec = job.spec
    assert job.metadata.name == "digits-h64"
    assert (spec.aggregation.steps, spec.training.iterations) == (64, 100)
    assert spec.training.optimizer.keywords == {"betas": [0.5, 0.999]}
    assert spec.training.ema_decay == pytest.approx(0.999**64)


def test_more_machines_lengthen_the_exchange_in_an_iteration(trace):
    advice = json.loads(call("--trace", trace(exchanges_of(3.0)), "--machines", 30, "-o", "json").stdout)
    assert advice["exchanging"]["exchangeSeconds"] == pytest.approx(30)
    assert advice["divisions"][-1]["iterationSeconds"] == pytest.approx(30.1, abs=1)


def test_a_schedule_is_kept_from_overriding_the_advised_momentum(trace):
    training = {"optimizer": {"name": "AdamW", "lr": 1}, "schedule": {"name": "OneCycleLR", "max_lr": 1}}
    output = call("--trace", trace(exchanges_of(3.0), **training)).stdout
    assert "--set training.schedule.cycle_momentum=false" in output
