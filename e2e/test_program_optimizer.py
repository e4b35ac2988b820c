"""A job without `training.optimizer`, whose aggregator and shards import the program's own class."""

from support.cli import Cli
from support.own_optimizer import train_with_own_optimizer


def test_an_optimizer_that_train_py_defines_trains_on_shards(cli: Cli) -> None:
    job = train_with_own_optimizer(cli)

    assert job.status["images"]["aggregator"] == job.status["images"]["worker"]
    assert len(job.status["shards"]) == 2
