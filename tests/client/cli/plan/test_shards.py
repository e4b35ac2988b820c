"""When `backupsync plan` recommends shards, mirrors and compression."""

import pytest
from message_facts import mentions
from msgspec import structs
from sample_runs.long_trace import long_trace

from backupsync.spec.job import AUTO_SHARDS_LABEL
from backupsync.trace import Gradient, TraceWriter

from .plan_runs import advice_of, call, exchanges_of, pasted, traffic_of


def test_shards_are_recommended_before_local_steps(trace, tmp_path):
    run = trace(exchanges_of(0.001), traffic=traffic_of(25, one_host=True))
    alone = call("--trace", run)
    assert "shards" not in alone.stdout and "This run used one host" in alone.stderr
    result = call("--trace", run, "--link", 10, "--machines", 8)
    assert mentions(result.stdout, "8 shards", "3.1 times")
    assert "communication 35 ms: leave aggregation.localSteps at 1." in result.stdout
    aggregation = pasted(result, tmp_path / "job.yaml").spec.aggregation
    assert (aggregation.shards, aggregation.total, aggregation.steps) == (None, 8, 1)
    assert "mirrorShards" not in result.stdout
    without = call("--trace", trace(exchanges_of(0.001)), "--exchange", 0.32, "--machines", 8)
    assert "try aggregation.localSteps: 8" in without.stdout


@pytest.mark.parametrize(
    ("job", "mirrors"),
    [
        ({}, True),
        ({"aggregation": {"mirrorShards": False}}, True),
        ({"aggregation": {"shards": 2, "mirrorShards": False}}, False),
    ],
)
def test_shards_get_mirrors_unless_the_job_runs_shards_without_them(trace, tmp_path, job, mirrors):
    run = trace(exchanges_of(0.001), traffic=traffic_of(25), **job)
    result = call("--trace", run, "--link", 10, "--machines", 8)
    assert pasted(result, tmp_path / "job.yaml").spec.aggregation.mirror_shards is mirrors
    (placement,) = (line for line in result.stdout.splitlines() if "spot" in line)
    assert "aggregator" in placement


def test_shards_and_local_steps_for_more_machines_are_in_one_line(trace, tmp_path):
    run = trace(exchanges_of(0.001), traffic=traffic_of(25))
    job = pasted(call("--trace", run, "--link", 0.1, "--machines", 8), tmp_path / "job.yaml")
    aggregation = job.spec.aggregation
    assert (aggregation.shards, aggregation.total, aggregation.steps) == (8, 8, 64)


@pytest.mark.parametrize(("options", "exchange"), [((), 0.035), (("--dedicated-shards",), 0.04)])
def test_all_predictions_use_the_exchange_time_with_the_recommended_shards(trace, options, exchange):
    run = trace(exchanges_of(3.0), traffic=traffic_of(25))
    advice = advice_of("--trace", run, "--link", 10, "--machines", 8, *options)
    assert advice["sharding"]["recommended"]["exchangeSeconds"] == pytest.approx(exchange)
    assert advice["exchanging"]["exchangeSeconds"] == pytest.approx(exchange)
    assert advice["divisions"][0]["iterationSeconds"] == pytest.approx(0.1 + exchange)


def test_a_job_whose_auto_shards_are_right_is_told_to_keep_auto(trace):
    run = trace(
        exchanges_of(0.02),
        aggregation={"shards": 3},
        labels={AUTO_SHARDS_LABEL: "true"},
        traffic=traffic_of(25, shards=3),
    )
    output = call("--trace", run).stdout
    assert "leave aggregation.shards at Auto" in output
    assert "aggregation.shards=" not in output


def test_a_run_that_had_shards_is_extrapolated_from_their_links(trace):
    run = trace(exchanges_of(0.02), aggregation={"shards": 3}, traffic=traffic_of(25, shards=3))
    same = call("--trace", run).stdout
    assert "leave aggregation.shards at 3" in same and "aggregation.shards=" not in same
    sharding = advice_of("--trace", run, "--machines", 30)["sharding"]
    assert sharding["counts"][0]["exchangeSeconds"] == pytest.approx(0.02 / (2 / 3) * 30)
    assert sharding["current"]["exchangeSeconds"] == pytest.approx(0.02 / (2 / 3) * 29 / 3)
    assert sharding["recommended"]["shards"] == 30


def test_only_the_times_since_the_last_change_of_the_shards_count(trace):
    run = trace(exchanges_of(3.0), traffic=traffic_of(25))
    with TraceWriter(run) as writer:
        writer.write(traffic_of(25, shards=3))
        for line in long_trace(1, 40)[1:]:
            writer.write(exchanges_of(0.02)(line))
    current = advice_of("--trace", run)["sharding"]["current"]
    assert (current["shards"], current["exchangeSeconds"]) == (3, pytest.approx(0.02))


def test_shards_can_replace_local_steps(trace, tmp_path):
    def sixteen_steps(line):
        line = exchanges_of(1.5)(line)
        return structs.replace(line, compute_seconds=1.6) if isinstance(line, Gradient) else line

    run = trace(sixteen_steps, aggregation={"localSteps": 16}, traffic=traffic_of(25), scaling="None")
    job = pasted(call("--trace", run, "--link", 10, "--machines", 8), tmp_path / "job.yaml")
    assert (job.spec.aggregation.shards, job.spec.aggregation.steps) == (8, 1)


def test_a_small_model_gets_no_shards(trace):
    output = call("--trace", trace(exchanges_of(0.2), traffic=traffic_of(0.04))).stdout
    assert mentions(output, "too small", "shards")


def test_one_host_needs_neither_shards_nor_local_steps(trace, tmp_path):
    traffic = traffic_of(0.019, one_host=True, shards=2)
    run = trace(exchanges_of(3.0), aggregation={"shards": 2, "mirrorShards": True}, traffic=traffic)
    result = call("--trace", run)
    assert mentions(result.stdout, "one machine", "no shards")
    assert "localSteps" not in result.stdout and "Int8" not in result.stdout
    assert pasted(result, tmp_path / "job.yaml").spec.aggregation.shard_replicas == 0
    hint = call("--trace", run, "--link", 10).stderr
    assert "ignores latency" in hint and "This run spent 3 s per iteration" in hint


@pytest.mark.parametrize(
    ("megabytes", "gigabits", "packs"), [(100, 1, True), (1000, 10, False), (0.019, 0.001, False)]
)
def test_int8_is_in_the_settings_if_it_is_recommended(trace, tmp_path, megabytes, gigabits, packs):
    result = call("--trace", trace(exchanges_of(0.001), traffic=traffic_of(megabytes)), "--link", gigabits)
    aggregation = pasted(result, tmp_path / "job.yaml").spec.aggregation
    assert aggregation.steps > 1
    assert (aggregation.wire.packs, "Int8" in result.stdout) == (packs, packs)
