"""examples/finetune.yaml trains a model of real size, with the memory limits that its warning gives."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from backupsync import reasons
from backupsync.planner.kube import names
from support.api import Object
from support.cli import Cli
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of, rank_of
from support.manifest import merged, pod_template
from support.namespace import SOURCES, Namespace
from support.warning_events import LOSSY_SUSPENSION, SLOW_WORKER
from support.wheels import install_transformers

EXAMPLE = Path(__file__).parents[1] / "examples" / "finetune.py"
UNTRAINED_GPT2 = Path(__file__).parent / "support" / "untrained_gpt2.py"
ITERATIONS = 12
TIMEOUT = 420.0


def run_python(*arguments: object) -> str:
    """Run a script on this machine, and return its output."""
    command = [sys.executable, "-P", *map(str, arguments)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def create_inputs(ns: Namespace) -> Path:
    """Create a claim with Transformers and the model, as pods reach no index. Return its directory."""
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": names.claim_name("inputs")},
    }
    ns.api.kubectl("apply", "-n", ns.name, "-f", "-", text=json.dumps(claim | ns.volumes.template("inputs")))
    inputs = ns.volumes.directory("inputs")
    install_transformers(inputs / "packages")
    run_python(UNTRAINED_GPT2, inputs / "pretrained")
    subprocess.run(["chmod", "-R", "a+rX", str(inputs / "pretrained")], check=True)
    return inputs


def example_manifest() -> Object:
    """Return the example with its inputs on that claim, less training, and timeouts for two cores."""
    volume = {"name": "inputs", "persistentVolumeClaim": {"claimName": names.claim_name("inputs")}}
    container = {
        "volumeMounts": [{"name": "inputs", "mountPath": "/inputs"}],
        "env": [
            {"name": "PYTHONPATH", "value": "/inputs/packages"},
            {"name": "PYTHONDONTWRITEBYTECODE", "value": ""},
            {"name": "HF_HUB_OFFLINE", "value": "1"},
        ],
    }
    changes = {
        "program": {
            "entrypoint": "paced_finetune:PacedFineTune",
            "args": {"pretrained": "/inputs/pretrained", "block_tokens": 8},
            "requirements": None,
        },
        "aggregation": {"shards": "Auto", "wire": {"timeoutSeconds": 120}},  # default shards size themselves
        "training": {"iterations": ITERATIONS, "threads": 1},
        "checkpoint": {"keep": 1},
        "runPolicy": {"suspendGraceSeconds": 180},
        "worker": {"template": pod_template("worker", {"volumes": [volume]}, container)},
    }
    return merged(yaml.safe_load(EXAMPLE.with_suffix(".yaml").read_text()), {"spec": changes})


def memory_warning(job: Job) -> str:
    """Return the warning in the job's status, or nothing."""
    remarks = job.status.get("remarks", ())
    return "".join(remark["message"] for remark in remarks if remark["reason"] == reasons.MEMORY_TOO_LOW)


def follow_the_warning(job: Job) -> None:
    """Suspend the job, paste the lines of its warning, and resume it."""
    warning = job.wait(lambda: memory_warning(job), timeout=TIMEOUT)
    print(warning)
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended" and not job.pods(), timeout=TIMEOUT)
    job.patch(**yaml.safe_load("\n".join(re.findall(r"`(.+?)`", warning))))
    job.patch(runPolicy={"suspend": False})


def is_replaced(job: Job, lost: Object) -> bool:
    """Whether a later attempt of this shard is live, and every part has two copies again."""
    answer = job.answer()
    if answer is None or any(part.mirror is None for part in answer.parts):
        return False
    attempts = [
        shard.attempt for shard in answer.shards if (shard.index, shard.state) == (rank_of(lost), "Live")
    ]
    return max(attempts, default=0) > attempt_of(lost)


def assert_loads_and_has_learned(weights: Path, pretrained: Path) -> None:
    """Run the example's export, which loads the model before and after training with `from_pretrained`."""
    output = run_python(EXAMPLE, weights, weights.with_name("exported"), "--pretrained", pretrained)
    before, after = map(float, re.findall(r"test_loss ([\d.]+), tied weights: True", output))
    assert after < before


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.timeout(1500)
@pytest.mark.allow_warnings(reasons.MEMORY_TOO_LOW, reasons.SHARD_REPLACED, *LOSSY_SUSPENSION, *SLOW_WORKER)
def test_the_example_survives_a_lost_shard_within_the_memory_that_it_asks_for(
    ns: Namespace, cli: Cli, faults: FaultInjector
) -> None:
    inputs = create_inputs(ns)
    ns.config(
        "finetune-code", {file.name: file.read_text() for file in (EXAMPLE, SOURCES / "paced_finetune.py")}
    )
    slow = inputs / "slow"
    slow.touch()
    job = ns.start("finetune", example_manifest())

    follow_the_warning(job)
    slow.unlink()
    job.wait_for_iteration(2, timeout=TIMEOUT)  # the optimizer now has its state
    slow.touch()
    job.wait(lambda: not memory_warning(job))
    shards = list(filter(alive, job.pods("shard")))
    for pod in (*shards, *job.pods("aggregator")):
        resources = pod["spec"]["containers"][0]["resources"]
        assert resources["limits"] == {"memory": resources["requests"]["memory"]}
        assert "cpu" in resources["requests"]

    lost = min(shards, key=rank_of)
    faults.kill(lost, "shard")
    job.wait(lambda: is_replaced(job, lost), timeout=TIMEOUT)
    slow.unlink()
    job.wait_until_succeeded(timeout=TIMEOUT)

    assert job.status["progress"]["iteration"] == ITERATIONS
    assert not [event for event in job.events() if "ran out of memory" in event.message]
    assert [event.times for event in job.events() if event.reason == reasons.MEMORY_TOO_LOW] == [1]
    fetched = cli("get-model", job.name, "--out", "model")
    assert fetched.code == 0, fetched.err
    assert_loads_and_has_learned(cli.folder / "model" / "model.safetensors", inputs / "pretrained")
