"""What `backupsync run` shows of a job's parameter groups."""

import pytest
from message_facts import mentions
from real_jobs.local_job import LocalJob
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.trace import Iteration

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("fork_server")]

PROGRAM = """
import torch

import backupsync


class Rates(backupsync.Program):
    def model(self):
        return torch.nn.ParameterDict({name: torch.zeros(1) for name in ("stem", "body", "head")})

    def dataset(self):
        return list(range(512))

    def loss(self, model, batch):  # every gradient is 1, so SGD moves a parameter by the sum of its rates
        return sum(parameter.sum() for parameter in model.values())


class OwnOptimizer(Rates):
    def optimizer(self, model):
        rest = [model["body"], model["head"]]
        return [torch.optim.SGD([model["stem"]], lr=0.001), torch.optim.AdamW(rest, lr=0.02)]
"""


def write(job, entrypoint, optimizer):
    (job.directory / "rates.py").write_text(PROGRAM)
    return job.write(
        program={"entrypoint": f"rates:{entrypoint}"},
        aggregation={"workers": 1},
        training={"iterations": 10, "optimizer": optimizer},
    )


def test_a_rate_that_applies_to_no_parameter_is_not_reported_and_causes_a_warning(tmp_path):
    groups = [{"match": ["stem"], "lr": 0.001}, {"match": ["body", "head"], "lr": 0.01}]
    with LocalJob(tmp_path, "layers") as job:
        assert write(job, "Rates", {"name": "SGD", "lr": 0.01, "groups": groups}).run() == 0, job.explain()
        lower = ["--set", "training.iterations=20", "--set", "training.optimizer.lr=0.0001"]
        resumed = job.call("run", "job.yaml", "--resume", *lower).stderr
        assert mentions(resumed, "optimizer.lr = 0.0001", "no parameter")
        assert "optimizer.lr = 0.01" not in resumed
        assert mentions(resumed, "ParameterGroups", "0.001", "1 tensor", "stem", "0.01", "2 tensors")
        assert mentions(job.call("logs", "layers", "--local").stdout, "SGD", "0.01", "2 tensors", "body")
        moved = {name: -value.item() for name, value in load_file(job.home.checkpoints / MODEL).items()}
        assert moved == pytest.approx({"stem": 0.02, "body": 0.2, "head": 0.2})
        assert {line.learning_rate for line in job.trace if isinstance(line, Iteration)} == {0.001}


def test_a_programs_groups_are_shown_with_their_current_rates(tmp_path):
    with LocalJob(tmp_path, "own") as job:
        assert write(job, "OwnOptimizer", None).run() == 0, job.explain()
        assert mentions(job.output, "ParameterGroups", "SGD", "0.001", "stem", "AdamW", "0.02", "2 tensors")
        (job.directory / "rates.py").write_text(PROGRAM.replace("lr=0.02", "lr=0.005"))
        resumed = job.call("run", "job.yaml", "--resume", "--set", "training.iterations=20").stderr
        assert mentions(resumed, "ParameterGroups", "AdamW", "0.005")
        log = job.call("logs", "own", "--local").stdout
        assert mentions(log, "AdamW", "0.005")
        assert not mentions(log, "AdamW", "0.02")


def test_a_refused_group_is_printed_once(tmp_path):
    with LocalJob(tmp_path, "groups") as job:
        job.write(training={"optimizer": {"lr": 0.1, "groups": [{"match": ["stem"]}]}})
        assert job.run() == 1
        assert job.output.count("matches no trainable parameter") == 1
