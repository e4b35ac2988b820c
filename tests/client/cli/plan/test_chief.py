"""The plan for a job with a chief."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.trace import Iteration

from .plan_runs import advice_of, call, exchanges_of, pasted, traffic_of


def with_chief(seconds, exchange):
    def timed(line):
        line = exchanges_of(exchange + seconds)(line)
        return structs.replace(line, chief_seconds=seconds) if isinstance(line, Iteration) else line

    return timed


def test_the_chiefs_time_is_not_communication(trace):
    run = trace(with_chief(2.0, 0.02), traffic=traffic_of(25), chief=True)
    advice = advice_of("--trace", run)
    assert advice["sharding"]["recommended"] == pytest.approx(
        {"shards": 1, "exchangeSeconds": 0.02, "iterationSeconds": 2.12}
    )
    assert {each["learningRate"] for each in advice["divisions"]} == {None}
    assert mentions(call("--trace", run).stdout, "chief", "2 s", "2.12 s")


def test_a_job_with_a_chief_accepts_all_advised_settings(trace, tmp_path):
    run = trace(with_chief(0.01, 0.001), traffic=traffic_of(100), chief=True)
    result = call("--trace", run, "--link", 1, "--machines", 8)
    aggregation = pasted(result, tmp_path / "job.yaml").spec.aggregation
    assert (aggregation.total, aggregation.shards, aggregation.wire.packs) == (8, 8, True)
    assert "speedup  learning rate" not in result.stdout and "localSteps" not in result.output
    refused = call(tmp_path / "job.yaml")
    assert (refused.exit_code, "then use `backupsync plan digits`" in refused.stderr) == (2, True)
