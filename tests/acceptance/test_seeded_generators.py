"""Generators with their own seeds give each mini-batch of a real job other numbers."""

import pytest
from safetensors.torch import load_file

from backupsync.trace import Resumed

from .programs.seeded_draws import LENGTH
from .test_shards import assert_replays


@pytest.mark.parametrize("loaders", [0, 1])
def test_a_resumed_job_has_as_many_different_draws_as_a_plain_loop_and_replays(jobs, programs, loaders):
    job = jobs("draws")
    programs(job.directory)
    job.write(
        program={"entrypoint": "seeded_draws:Train"},
        aggregation={"workers": 2},
        training={"batchSize": 8, "iterations": None, "epochs": 1, "loader": {"workers": loaders}},
    )
    job.start().wait_for_iteration(4)
    job.stop()
    assert job.run(resume=True) == 0, job.explain()
    assert job.lines(Resumed)
    counts = load_file(job.home.checkpoints / "model.safetensors")["counts"]
    # Chance repeats one or two draws. One repeated mini-batch would repeat eight.
    assert (counts != 0).sum(1).min() > LENGTH - 8
    assert_replays(job)
