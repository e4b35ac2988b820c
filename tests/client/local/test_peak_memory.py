"""The memory that a job asks for is 0 to 25 % above its peak, including a checkpoint and a replacement."""

import pytest
from real_jobs.peak_memory_job import peak_mebibytes, train_through_a_replacement, write_large_job

pytestmark = pytest.mark.timeout(900)

TEMPLATE = {"shards": 3, "mirrorShards": True, "adaptiveWait": True, "overlapForward": True}
SGD = {"optimizer": {"name": "SGD", "lr": 0.1}}
CASES = {
    "template": {"model": {"million": 40}, "aggregation": TEMPLATE},
    "no-shards": {"model": {"million": 24}, "aggregation": {}},
    "no-mirrors": {"model": {"million": 40}, "aggregation": {"shards": 2}},
    "six-workers": {
        "model": {"million": 24},
        "aggregation": TEMPLATE | {"shards": 2, "workers": 5},
        "training": SGD,
    },
    "frozen": {"model": {"million": 48, "frozen": True}, "aggregation": {"workers": 1}, "training": SGD},
    "frozen-and-shards": {"model": {"million": 48, "frozen": True}, "aggregation": TEMPLATE},
    "moving-average": {
        "model": {"million": 24},
        "aggregation": TEMPLATE | {"shards": 2},
        "training": {"emaDecay": 0.9, "evaluation": {"everyIterations": 3}},
        "checkpoint": {"best": {"metric": "loss", "direction": "Minimize"}},
    },
    "bfloat16": {
        "model": {"million": 40, "dtype": "bfloat16"},
        "aggregation": TEMPLATE | {"wire": {"dtype": "bfloat16"}},
    },
    "int8": {"model": {"million": 24}, "aggregation": {"wire": {"compression": "Int8"}}},
    "whole-tensors": {
        "model": {"million": 24},
        "aggregation": TEMPLATE,
        "training": {"optimizer": {"name": "Adafactor", "lr": 0.01}},
    },
}


@pytest.mark.parametrize("case", CASES)
def test_the_values_are_at_most_a_quarter_above_the_peaks(job, case):
    write_large_job(job, **CASES[case])
    job.start_cold()  # the memory of a process includes what it has imported
    with peak_mebibytes(job) as peaks:
        job.wait(lambda: job.status.memory_needs is not None)
        needs = job.status.memory_needs
        train_through_a_replacement(job)

    print(f"{case}: asked for {needs.by_role}, used {peaks}")
    assert job.status.memory_needs == needs
    assert peaks.keys() == needs.by_role.keys()
    for role, asked in needs.by_role.items():
        assert peaks[role] <= asked <= 1.25 * peaks[role]


def test_a_local_run_estimates_for_the_shards_that_a_cluster_gives_it(job):
    job.write(aggregation={"workers": 2}, training={"iterations": 5})
    assert job.run() == 0, job.explain()
    assert job.status.memory_needs.shards == 2
