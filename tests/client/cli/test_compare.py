import json

import pytest
from real_jobs.local_job import TINY
from typer.testing import CliRunner

from backupsync_client.cli.app import app

pytestmark = pytest.mark.integration

MANIFEST = """
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: tiny}
spec:
  program: {entrypoint: "tiny:Tiny"}
  aggregation: {workers: 1, backupWorkers: 0}
  training: {iterations: 3, batchSize: 8, optimizer: {name: SGD, lr: 0.1}}
  checkpoint: {path: out/tiny}
"""


def test_a_sweep_is_compared(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tiny.py").write_text(TINY)
    (tmp_path / "tiny.yaml").write_text(MANIFEST)

    def call(*arguments):
        answer = CliRunner().invoke(app, list(arguments))
        assert answer.exit_code == 0, answer.output
        return answer.stdout

    for name, lr in (("slow", "0.01"), ("fast", "0.2")):
        call("run", "tiny.yaml", "--name", name, "--set", f"training.optimizer.lr={lr}", "--quiet")
    heading, *rows = call("compare", "slow", "fast").splitlines()
    assert heading.split()[:2] == ["JOB", "training.optimizer.lr"]
    assert [row.split()[:3] for row in rows] == [["slow", "0.01", "Succeeded"], ["fast", "0.2", "Succeeded"]]
    slow, fast = json.loads(call("compare", "slow", "fast", "-o", "json"))
    assert slow["metrics"]["mse"] > fast["metrics"]["mse"]
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"tiny-slow", "tiny-fast"}
    assert "error" in CliRunner().invoke(app, ["compare", "slow", "none"]).stderr

    assert "earlier" not in call("get-model", "slow", "--local")
    assert "--overwrite" in CliRunner().invoke(app, ["get-model", "fast", "--local"]).stderr
    assert "replaced an existing file" in call("get-model", "fast", "--local", "--overwrite")
    assert f"(iteration {fast['iterations']}, " in call("get-model", "fast", "--local")
    assert CliRunner().invoke(app, ["get-model", "fast", "--local"]).stderr == "", "it is the final model"
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert "; pass --local" in CliRunner().invoke(app, ["get-model", "fast"]).stderr

    other = "training.optimizer={lr: 1e30, momentum: 0.9, groups: [{match: [bias], weight_decay: 0.5}]}"
    CliRunner().invoke(app, ["run", "tiny.yaml", "--name", "odd", "--set", other, "--quiet"])
    turned = {name: values for name, *values in map(str.split, call("compare", "slow", "odd").splitlines())}
    assert turned["JOB"] == ["slow", "odd"]
    assert turned["training.optimizer.groups[0].match"] == ["–", '["bias"]']
    assert turned["STATE"] == ["Succeeded", "Failed:", "Diverged"]


def test_a_run_without_a_trace_is_listed_with_the_others(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tiny.py").write_text(TINY)
    (tmp_path / "tiny.yaml").write_text(MANIFEST)
    for name, limit in (("traced", 64), ("bare", 0)):
        arguments = ["run", "tiny.yaml", "--name", name, "--set", f"trace.limitMebibytes={limit}", "--quiet"]
        assert CliRunner().invoke(app, arguments).exit_code == 0
    answer = CliRunner().invoke(app, ["compare", "traced", "bare", "-o", "json"])
    traced, bare = json.loads(answer.stdout)
    assert bare["settings"] == {"trace.limitMebibytes": 0}
    assert bare["metrics"].keys() == traced["metrics"].keys()
    for run in (traced, bare):
        assert (run["outcome"], run["iterations"]) == ("Succeeded", 3)
        assert run["wallSeconds"] > 0


def test_run_and_compare_agree_and_show_no_evaluation_from_before_a_nan(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    overflowing = """
class Overflowing(Tiny):
    errors = [0.125, float("nan")]
    def evaluate(self, model):
        return {"error": self.errors.pop(0)}
"""
    (tmp_path / "tiny.py").write_text(TINY + overflowing)
    (tmp_path / "tiny.yaml").write_text(MANIFEST.replace("tiny:Tiny", "tiny:Overflowing"))
    longer = ["--set", "training.iterations=60", "--set", "training.evaluation.everyIterations=30"]
    summary = CliRunner().invoke(app, ["run", "tiny.yaml", *longer]).output.rpartition("after 60 iter")[2]
    heading, row = CliRunner().invoke(app, ["compare", "tiny"]).stdout.splitlines()
    assert heading.split()[-3:] == ["recent", "loss", "error"]
    assert row.endswith("no result")
    assert f"recent loss {row.split()[-3]}   error no result" in summary
    assert "0.125" not in CliRunner().invoke(app, ["status", "tiny", "--local"]).stdout


GETS_WORSE = """
import logging
import backupsync
import sys

sys.path.append(f"{__file__.rpartition('/')[0]}/site-packages")
import chatty_library

class GetsWorse(Tiny):
    errors = [1.0, 5.0, 68.0]
    def model(self):
        chatty_library.download()
        logging.getLogger(__name__).info("my own line")
        return super().model()
    def loss(self, model, batch):
        backupsync.log(accuracy=1.0)
        return super().loss(model, batch)
    def evaluate(self, model):
        return {"error": self.errors.pop(0), "accuracy": 0.5}
"""
CHATTY_LIBRARY = """
import logging

def download():
    logging.getLogger(__name__).info("HTTP Request")
"""


def test_the_outputs_of_a_job_that_stops_early(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "chatty_library.py").write_text(CHATTY_LIBRARY)
    (tmp_path / "tiny.py").write_text(TINY + GETS_WORSE)
    (tmp_path / "tiny.yaml").write_text(MANIFEST.replace("tiny:Tiny", "tiny:GetsWorse"))
    settings = (
        "training.iterations=100",
        "training.evaluation.everyIterations=2",
        "training.stopWhen={metric: error, direction: Minimize, noBetterFor: 2}",
        "checkpoint.best={metric: error, direction: Minimize}",
    )

    def call(*arguments):
        answer = CliRunner().invoke(app, list(arguments))
        assert answer.exit_code == 0, answer.output
        return " ".join(answer.output.split())

    output = call("run", "tiny.yaml", *(f"--set={setting}" for setting in settings))
    assert "my own line" in output
    assert "HTTP Request" not in output
    assert "accuracy 0.5 error 68 train accuracy 1" in output.rpartition("recent loss")[2]
    assert output.index("(error 1 at iteration 2) model") < output.index("(the last model, not the best)")
    assert "train accuracy 1 accuracy 0.5" in call("status", "tiny", "--local")

    assert "train accuracy recent loss" in call("compare", "tiny")
    (run,) = json.loads(call("compare", "tiny", "-o", "json"))
    assert (run["metrics"]["accuracy"], run["metrics"]["evaluation/accuracy"]) == (1, 0.5)

    command = call("explain", "tiny", "--local").split("`")[1]
    assert "model-best.safetensors (iteration 2," in call(*command.split()[1:])
    assert "add --best" in call("get-model", "tiny", "--local")
