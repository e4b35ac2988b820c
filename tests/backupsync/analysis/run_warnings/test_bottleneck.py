"""The warning that the aggregator or too few shards limit a job, and the model behind it."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.analysis.run_warnings import RunContext, RunCounters, warnings_for
from backupsync.analysis.shard_advisor import ExchangeModel
from backupsync.trace import Gradient, Iteration, Traffic

TRAFFIC = Traffic(at=0.0, iteration=0, gradient_bytes=10_000_000, parameter_bytes=10_000_000)


def run(
    iterations=30,
    *,
    counters=None,
    workers=8,
    compute=0.2,
    transfer=0.0,
    update=0.0,
    other=0.0,
    **traffic,
):
    if counters is None:
        counters = RunCounters()
        counters.take(structs.replace(TRAFFIC, **traffic))
    for iteration in range(iterations):
        common = {"at": 0.0, "iteration": iteration}
        for rank in range(workers):
            times = {"compute_seconds": compute, "busy_seconds": compute + transfer}
            counters.take(Gradient(rank=rank, attempt=1, ticket=0, outcome="accepted", **common, **times))
        sizes = {"required": workers, "accepted": workers, "live": workers, "examples": 0}
        seconds = compute + transfer + update + other
        counters.take(Iteration(seconds=seconds, apply_seconds=update, **common, **sizes))
    return counters


def warning(counters, **spec):
    return "\n".join(each.message for each in warnings_for(counters, RunContext.of({"spec": spec})))


def test_a_saturated_link_is_named_with_its_speed_and_a_number_of_shards():
    message = warning(run(transfer=1.28))
    assert mentions(message, "aggregator's link", "0.2 s", "1.3 s", "160 MB", "1 Gbit/s")
    assert mentions(message, "aggregation.shards: 8", "4.4 times")


def test_the_cpu_is_named_if_the_aggregators_own_work_takes_longer_than_the_transfers():
    message = warning(run(transfer=0.1, update=0.2, other=0.2))
    assert message.startswith("the aggregator's CPU limits the job") and "0.4 s of that wait" in message
    assert "aggregation.shards: 8" in message and "more CPUs" in message


def test_the_times_are_those_of_the_latest_iterations_after_the_job_has_slowed_down():
    counters = run(20, counters=run(80), transfer=1.28)
    assert mentions(warning(counters), "aggregator's link", "0.2 s", "1.3 s")


def test_too_few_shards_are_named():
    message = warning(run(transfer=0.56, shards=2))
    assert mentions(message, "2 shards", "8 workers", "aggregation.shards: 8")


@pytest.mark.parametrize(
    "conditions",
    [
        pytest.param({"one_host": True}, id="one host"),
        pytest.param({"iterations": 19}, id="too few iterations"),
        pytest.param({"compute": 6.0}, id="workers mostly compute"),
        pytest.param({"compute": 0.001, "transfer": 0.04}, id="latency"),
        pytest.param({"gradient_bytes": 40_000}, id="a small model"),
        pytest.param({"workers": 1}, id="one worker"),
        pytest.param({"shards": 8}, id="a shard beside every worker"),
    ],
)
def test_there_is_no_warning_where_shards_would_not_help(conditions):
    assert warning(run(**{"transfer": 1.28} | conditions)) == ""


def test_shards_are_recommended_even_if_the_workers_compute_for_longer_than_they_wait():
    assert mentions(warning(run(compute=2.06, transfer=1.9)), "aggregation.shards: 8", "1.7 times")


@pytest.mark.parametrize(
    ("spec", "has_mirrors"),
    [
        pytest.param({"aggregation": {"shards": 2}}, True, id="no mirrors yet"),
        pytest.param({"aggregation": {"shards": 2, "mirrorShards": True}}, True, id="Auto on a cluster"),
        pytest.param({"aggregation": {"shards": 2, "mirrorShards": False}}, False, id="declined"),
    ],
)
def test_more_shards_are_recommended_with_mirrors(spec, has_mirrors):
    message = warning(run(transfer=0.56, shards=2), **spec)
    assert "aggregation.shards: 8" in message
    assert ("aggregation.mirrorShards: true" in message) == has_mirrors


def test_a_job_that_has_declined_shards_gets_no_warning():
    assert not warning(run(compute=1.0, transfer=1.28), aggregation={"shards": 1})


def test_there_is_no_warning_in_a_mode_that_refuses_shards():
    assert warning(run(transfer=1.28), aggregation={"mode": "Async"}) == ""


def test_pauses_are_not_mistaken_for_the_aggregators_work():
    assert warning(run(5, counters=run(), other=60.0)) == ""
    assert warning(run(other=1.0), checkpoint={"everyIterations": 1}) == ""
    assert warning(run(other=1.0), checkpoint={"everySeconds": 1, "everyIterations": None}) == ""
    assert "CPU" in warning(run(other=1.0), checkpoint={"everySeconds": 600, "everyIterations": None})
    assert warning(run(other=1.0), training={"evaluation": {"everyIterations": 2}}) == ""
    assert "link" in warning(run(transfer=1.28, other=5.0), checkpoint={"everyIterations": 1})


def test_the_warning_survives_a_summary_and_ends_with_its_cause():
    stored = run(100, transfer=1.28).dump()
    assert "link" in warning(RunCounters.load(stored))
    assert warning(run(51, counters=RunCounters.load(stored))) == ""
    resumed = RunCounters.load(stored)
    resumed.take(structs.replace(TRAFFIC, shards=8))
    assert warning(resumed) == ""


@pytest.mark.parametrize(
    ("shards", "dedicated", "copies"),
    [(1, False, 8), (4, True, 2), (16, True, 1), (8, False, 7 / 8), (4, False, 7 / 4)],
)
def test_an_exchange_takes_as_long_as_the_busiest_link_needs(shards, dedicated, copies):
    model = ExchangeModel.of_link(TRAFFIC, 8, 0.25, update=0.08, dedicated=dedicated)
    assert model.seconds(shards) == pytest.approx(copies * 0.64 + 0.08 / shards)


@pytest.mark.parametrize(("shards", "warns"), [(3, False), (2, True)])
def test_more_shards_are_recommended_only_for_a_speedup_of_three_tenths(shards, warns):
    """With 4 shards, the job would be 1.18 times as fast as with 3, and 1.43 times as fast as with 2."""
    assert ("aggregation.shards" in warning(run(workers=4, transfer=0.3, shards=shards))) == warns


def at_the_end(counters, **spec):
    return [each.message for each in warnings_for(counters, RunContext.of({"spec": spec}, over=True))]


@pytest.mark.parametrize(("workers", "late", "saved"), [(7, 1.01, "12%"), (7, 2.0, None), (20, 1.0, None)])
def test_the_summary_names_adaptive_wait_if_it_would_save_a_tenth(workers, late, saved):
    counters = RunCounters()
    for iteration in range(40):
        line = Gradient(at=0, iteration=iteration, rank=0, attempt=1, ticket=0, outcome="accepted", loss=1.0)
        for _ in range(workers):
            counters.take(structs.replace(line, busy_seconds=1.0))
        ends = iteration % 8 == 0
        counters.take(
            structs.replace(line, outcome="dropped", to_the_end=ends, busy_seconds=late if ends else 1.0)
        )
    assert [mentions(one, saved, "adaptiveWait: true") for one in at_the_end(counters)] == [True] * bool(
        saved
    )
    assert not at_the_end(counters, aggregation={"adaptiveWait": True})
