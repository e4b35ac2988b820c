"""The tutorials that use a cluster, command by command, and checkpoints in an object store."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import nn

from backupsync.trace import Iteration
from support.api import name_of
from support.cli import Cli
from support.manifest import endless, pod_template
from support.namespace import Namespace
from support.s3 import S3Server
from support.stragglers import event_ranks, membership
from support.trace_invariants import accepted_by, check_rounds
from support.traces import read_traces
from support.warning_events import LOST_AGGREGATOR, LOST_WORKER

ROOT = Path(__file__).parents[1]
TUTORIAL = ROOT / "docs" / "guide" / "first-job-on-a-cluster.md"


def run_commands(ns: Namespace, page: str, folder: Path, environment: dict[str, str]) -> str:
    """Run a page's commands in one shell, in the test's namespace, and return their output."""
    config = folder / "kubeconfig"
    config.write_text(ns.api.kubectl("config", "view", "--flatten", "--minify"))
    ns.api.kubectl("config", "set-context", "--current", f"--namespace={ns.name}", f"--kubeconfig={config}")
    own = {
        "KUBECONFIG": str(config),
        "BACKUPSYNC_HOME": str(folder),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    commands = re.findall(r"^\$ (.*)", page.replace("\\\n", ""), re.MULTILINE)
    done = subprocess.run(
        ["sh", "-exc", "\n".join(commands)],
        cwd=folder,
        env=os.environ | environment | own,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.exclusive
@pytest.mark.timeout(1200)
@pytest.mark.allow_warnings(*LOST_WORKER)
@pytest.mark.acceptance
def test_the_slow_pod_of_the_example_is_replaced(ns: Namespace, tmp_path: Path) -> None:
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", str(ROOT / "examples" / "slow-pod.yaml"))
    job = ns.job("slow-pod")
    job.wait_for_iteration(1, timeout=300)
    slow = job.wait(lambda: job.worker(2))

    successor = job.wait_until_replaced(slow, timeout=780)

    job.wait(lambda: event_ranks(job, "StragglerReplaced") == [2])
    workers = {f"slow-pod-worker-{rank}-{2 if rank == 2 else 1}" for rank in range(3)}
    job.wait(lambda: set(map(name_of, job.pods("worker"))) == workers)
    assert 2 in event_ranks(job, "StragglerDetected")  # on a busy host, its neighbour may be slowed too
    assert event_ranks(job, "StragglerSurged") == [2]
    if os.environ.get("E2E_CLUSTER"):  # another cluster may have only one node
        assert successor["spec"]["nodeName"] != slow["spec"]["nodeName"]
    job.wait_for_more(100)
    lines = read_traces(job)[1]
    assert check_rounds(lines) > 0, "no iteration is missing"
    at = membership(lines, "promoted")[2, 2]
    before, after = (sum(isinstance(line, Iteration) for line in part) for part in (lines[:at], lines[at:]))
    assert len(accepted_by(lines, 2, 1)) / before < 0.3 < len(accepted_by(lines, 2, 2)) / after, (
        "the slow pod occupied the backup, and its replacement frees it"
    )
    job.patch(runPolicy={"suspend": True})  # its first regular checkpoint may not have come yet
    job.wait(lambda: job.state == "Suspended")
    assert Cli(ns, tmp_path)("get-model", "slow-pod").code == 0
    model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 4))
    model.load_state_dict(load_file(tmp_path / "model.safetensors"))
    quadrants = torch.tensor([[-1.0, -1.0], [-1.0, 1.0], [1.0, -1.0], [1.0, 1.0]])
    assert model(quadrants).argmax(dim=1).tolist() == [0, 1, 2, 3]


@pytest.mark.full
def test_the_cluster_tutorial_goes_from_a_config_map_to_a_loaded_model(ns: Namespace, tmp_path: Path) -> None:
    page = TUTORIAL.read_text()
    sections = page[page.index("## Train your program") : page.index("## See a slow pod replaced")]
    before_edit, after_edit = sections.split("remove the `#` before `configMap`")
    (loading,) = re.findall(r"```python\n(.*?)```", sections, re.DOTALL)
    folder = tmp_path / "my-job"
    manifest = folder / "job.yaml"
    job = ns.job("my-job")

    run_commands(ns, before_edit, tmp_path, {})
    manifest.write_text(manifest.read_text().replace("# configMap:", "configMap:"))
    run_commands(ns, after_edit, folder, {})

    assert len(job.status["shards"]) == 3
    assert subprocess.check_output([sys.executable, "-c", loading], cwd=folder, text=True) == "tensor([0])\n"


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_the_cluster_tutorial_submits_a_project_and_fetches_its_model(ns: Namespace, tmp_path: Path) -> None:
    page = TUTORIAL.read_text()
    sections = page[page.index("## Submit a project") : page.index("## Clean up")]
    job = ns.job("spirals")

    run_commands(ns, sections, tmp_path, {})

    assert job.status["progress"]["iteration"] == 3000
    assert "0.weight" in load_file(tmp_path / "spirals" / "spirals-model" / "model.safetensors")


@pytest.mark.full
def test_the_tutorial_from_beginning_to_end(ns: Namespace, store: S3Server, tmp_path: Path) -> None:
    page = (ROOT / "examples" / "from-a-run-to-a-result.md").read_text()
    (manifest,) = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    (tmp_path / "sweep.yaml").write_text(manifest)
    job = ns.job("finer")

    printed = run_commands(ns, page, tmp_path, store.environment)

    assert printed.count("\nStoppedEarly: 5 evaluations in a row gave no improvement on test_loss") == 3
    assert job.condition("Succeeded")["reason"] == "StoppedEarly"
    before, after = (EventAccumulator(str(tmp_path / "runs" / name)).Reload() for name in ("low", "finer"))
    assert after.Scalars("train/loss")[0].value < before.Scalars("train/loss")[0].value / 5
    best = min(point.value for point in after.Scalars("evaluation/test_loss"))
    assert job.status["progress"]["best"]["value"] == pytest.approx(best)
    assert "0.weight" in load_file(tmp_path / "finer" / "model-best.safetensors")


@pytest.mark.full
@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.allow_warnings(*LOST_AGGREGATOR)
def test_a_job_with_an_object_store_survives_the_loss_of_its_aggregator_pod(
    ns: Namespace, shards: int
) -> None:
    template = pod_template("aggregator", container={"envFrom": [{"secretRef": {"name": "store"}}]})
    # moto keeps its objects for the life of this process, so each case needs its own path.
    checkpoint = {"path": f"s3://models/moved-{shards}", "everyIterations": 5}
    job = ns.start(
        "moved",
        checkpoint=checkpoint,
        aggregator={"template": template},
        aggregation={"shards": shards},
        **endless(),
    )
    job.wait(lambda: job.status.get("progress", {}).get("checkpointIteration"))
    first = name_of(job.wait(job.aggregator))
    assert "cannot write checkpoints" not in ns.api.kubectl("--namespace", ns.name, "logs", first)

    ns.api.kubectl("--namespace", ns.name, "delete", "pod", first)

    job.wait(lambda: job.status["aggregator"]["epoch"] == 2 and job.status["aggregator"].get("ready"))
    log = ns.api.kubectl("--namespace", ns.name, "logs", name_of(job.wait(job.aggregator)))
    assert re.search("aggregator attempt 2 resumes from iteration [1-9]", log)


@pytest.mark.full
def test_the_best_model_is_fetched_from_a_pvc(ns: Namespace, tmp_path: Path) -> None:
    best = {"best": {"metric": "mse", "direction": "Maximize"}}
    job = ns.start_durable("best", checkpoint=best, training={"evaluation": {"everyIterations": 5}})
    job.wait_until_succeeded()
    assert job.status["progress"]["best"]["iteration"] < 20
    assert Cli(ns, tmp_path)("get-model", "best", "--best").code == 0
    assert load_file(tmp_path / "model-best.safetensors").keys() == {"weight", "bias"}
