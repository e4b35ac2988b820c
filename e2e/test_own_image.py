"""Jobs in images that know nothing of BackupSync, `program.requirements`, and what our own images contain."""

import base64
import json
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from images import bases
from images.tool import Tool

from cluster import Cluster
from support.api import name_of
from support.cli import Cli
from support.ddp import EXAMPLE
from support.manifest import PROGRAMS, endless, pod_template, worker_template
from support.namespace import Namespace
from support.own_optimizer import train_with_own_optimizer
from support.warning_events import CRASHED_WORKER
from support.wheels import wheel_of

pytestmark = [pytest.mark.exclusive, pytest.mark.needs_own_cluster]

SCRIPT = """
import json, pathlib, torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(torch.distributed.get_rank())
for step in range(100):
    inputs = torch.randn(8, 4)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, True))
    loss.backward()
    optimizer.step()
pathlib.Path("result.json").write_text(json.dumps({"loss": loss.item(), "torch": torch.__file__}))
"""
COMPILE = "import torch; print(torch.compile(lambda x: x.sin() * 2 + 1)(torch.zeros(3)).tolist())"


@pytest.fixture(scope="module")
def _base_images() -> Iterator[None]:
    """Load the plain Debian images onto the nodes, which already have their layers."""
    cluster, wanted = Cluster.running(), (bases.TORCH, bases.PYTHON)
    for base in wanted:
        bases.make(Tool("buildah"), base)
    cluster.load(*wanted)
    yield
    cluster.unload(*wanted)


@pytest.mark.usefixtures("_base_images")
def test_a_script_trains_in_an_image_without_backupsync(ns: Namespace, cli: Cli) -> None:
    (cli.folder / "fit.py").write_text(SCRIPT)
    job = ns.job("fit")

    options = ("--image", bases.TORCH, "--workers", "1", "--backup-workers", "1", "--storage", "1Gi")
    submitted = cli("submit", *options, script=("fit.py",))

    assert submitted.code == 0, submitted.err
    job.wait_until_succeeded()
    assert job.status["images"]["worker"] == bases.TORCH
    assert "backupsync-operator" in job.status["images"]["installer"]
    fetched = cli("get-files", job.name, "-o", "json").json
    assert [file["path"] for file in fetched] == ["from-worker-1/result.json", "result.json"]
    result = json.loads((cli.folder / job.name / "result.json").read_text())
    assert result["loss"] < 0.01
    assert Path(result["torch"]).is_relative_to("/usr/lib/python3/dist-packages")
    log = cli("logs", job.name, "--rank", "0").out
    assert "pip's dependency resolver" not in log, "pip must not check the requirements of Debian's torch"
    report = next(line for line in log.splitlines() if "; added " in line)
    assert "pyzmq" in report
    assert "numpy" not in report, "the image's own NumPy is recent enough"


@pytest.mark.full
@pytest.mark.usefixtures("_base_images")
def test_the_optimizer_of_a_large_project_runs_in_an_image_without_backupsync(cli: Cli) -> None:
    (cli.folder / "data.bin").write_bytes(random.Random(0).randbytes(3_000_000))
    template = pod_template("worker", container={"image": bases.TORCH})

    job = train_with_own_optimizer(
        cli, "--program", ".", worker={"installBackupSync": True, "template": template}
    )

    assert job.status["images"]["aggregator"] == bases.TORCH
    assert "configMap" not in job.get()["spec"]["program"]["archive"]


@pytest.mark.full
@pytest.mark.usefixtures("_base_images")
@pytest.mark.parametrize(
    ("image", "install", "expected"),
    [
        (bases.PYTHON, True, "torch is not installed for /usr/bin/python3"),
        (bases.TORCH, None, "does not contain BackupSync; set spec.worker.installBackupSync to true"),
    ],
    ids=["no-torch", "not-installed"],
)
@pytest.mark.allow_warnings("BadConfiguration", "ProgramRefused")
def test_an_unsuitable_image_fails_the_job_with_a_remedy(
    ns: Namespace, image: str, install: bool | None, expected: str
) -> None:
    worker = {"installBackupSync": install, "template": worker_template(container={"image": image})}

    job = ns.start("unsuitable", worker=worker)

    assert expected in job.wait_until_failed()["message"]


@pytest.mark.full
@pytest.mark.allow_warnings(
    *CRASHED_WORKER, "BadConfiguration", "ProgramRefused", "ProgramBroken", "BackoffLimitExceeded"
)
def test_requirements_are_installed_and_a_missing_one_is_named(ns: Namespace) -> None:
    wheel = base64.b64encode(wheel_of("packaged", "from linear import Linear")).decode()
    ns.api.patch("configmap", ns.name, PROGRAMS, {"binaryData": {"packaged-1.0-py3-none-any.whl": wheel}})
    index = [{"name": "PIP_NO_INDEX", "value": "1"}, {"name": "PIP_FIND_LINKS", "value": "/program"}]
    worker = {"template": worker_template(container={"env": index})}

    program = {"entrypoint": "packaged:Linear", "requirements": ["packaged>=1"]}
    ns.start("found", program=program, worker=worker).wait_until_succeeded()
    missing = ns.start("missing", program={"requirements": ["packaged>=2"]}, worker=worker)

    message = missing.wait_until_failed(timeout=300)["message"]
    assert 'spec.program.requirements = ["packaged>=2"]: pip could not install them' in message


@pytest.mark.full
def test_the_worker_image_compiles_and_the_aggregator_image_has_no_cuda(ns: Namespace) -> None:
    job = ns.start("images", aggregation={"workers": 1}, **endless(step_seconds=1))
    job.wait_until_live(1)

    def run(role: str, *command: str) -> str:
        (pod,) = (one for one in job.pods() if f"-{role}-" in name_of(one))
        return ns.api.kubectl("--namespace", ns.name, "exec", name_of(pod), "--", *command).strip()

    assert run("worker", "python3", "-c", COMPILE) == "[1.0, 1.0, 1.0]"
    assert run("worker", "printenv", "LD_LIBRARY_PATH").split(":")[-1] == "/usr/local/nvidia/lib64"
    search = "from pathlib import Path; print([*Path('/usr').rglob('libcu*'), *Path('/opt').rglob('libcu*')])"
    found = run("aggregator", "python3", "-c", search)
    assert not any(library in found for library in ("libcudart", "libcublas", "libcudnn"))


@pytest.mark.full
@pytest.mark.usefixtures("_base_images")
def test_a_ddp_script_trains_in_an_image_without_backupsync(ns: Namespace, cli: Cli) -> None:
    (cli.folder / EXAMPLE.name).write_text(EXAMPLE.read_text())
    job = ns.job("ddp-digits")

    options = ("--ddp", "--image", bases.TORCH, "--workers", "1", "--backup-workers", "1")
    submitted = cli("submit", *options, script=("-m", EXAMPLE.stem, "--steps", "50"))

    assert submitted.code == 0, submitted.err
    job.wait_until_succeeded()
    assert job.status["images"]["worker"] == bases.TORCH
    assert job.status["progress"]["iteration"] > 0
