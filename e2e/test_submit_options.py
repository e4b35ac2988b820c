"""The options of `submit` arrive in the script, and `--replace` runs edited code among the earlier files."""

import hashlib
import json
import os
from functools import partial

import pytest

from support.api import name_of
from support.cli import Cli
from support.fault_injection import FaultInjector
from support.namespace import Namespace
from support.waiting import wait
from support.wheels import private_index

TEXT = "a 'b' \"c\" $(HUB_TOKEN) $$ $(BACKUPSYNC_NODE)"
SCRIPT = """
import json, os, pathlib, sys, torch
from settings import RESULT
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
for _ in range(5):
    model(torch.ones(2)).sum().backward()
seen = [os.environ["TEXT"], os.environ["HUB_TOKEN"], sys.argv[1], os.path.ismount("/data"), os.listdir("out")]
pathlib.Path("out", RESULT).write_text(json.dumps(seen))
"""
USES_TOKENS = """
import hashlib, os, sys, torch
import direct, indexed, lab
assert hashlib.sha256(os.environ["HF_TOKEN"].encode()).hexdigest() == sys.argv[1]
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
for _ in range(5):
    model(torch.ones(2)).sum().backward()
"""


@pytest.mark.full
@pytest.mark.parametrize("data_bytes", [10, 3_000_000], ids=["config-map", "archive"])
def test_a_job_gets_its_options_and_is_replaced_after_an_edit(
    ns: Namespace, cli: Cli, data_bytes: int
) -> None:
    for folder in (".git", "tools", "out"):
        (cli.folder / folder).mkdir()
    (cli.folder / "tools/fit.py").write_text(SCRIPT)
    (cli.folder / "rows.bin").write_bytes(os.urandom(data_bytes))
    options = ["--env", f"TEXT={TEXT}", "--secret", "hub", "--mount", "sets:/data", "--replace"]
    options += ["--cpus", "0.1", "--memory", "1Gi", "--storage", "1Gi"]
    refused = cli("submit", *options, script=("tools/fit.py", TEXT))
    assert refused.code == 2
    assert "Secret hub" in refused.err
    ns.api.kubectl("-n", ns.name, "create", "secret", "generic", "hub", "--from-literal", "HUB_TOKEN=x y")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "sets"}, "spec": spec}
    (cli.folder / "claim.json").write_text(json.dumps(claim))
    ns.api.kubectl("-n", ns.name, "create", "-f", str(cli.folder / "claim.json"))
    ns.api.kubectl(
        "-n", ns.name, "wait", "pvc/sets", "--for=jsonpath={.status.phase}=Bound", "--timeout=120s"
    )

    for result in ("first", "later"):
        (cli.folder / "tools/settings.py").write_text(f"RESULT = {result!r}")
        submitted = cli("submit", *options, script=("tools/fit.py", TEXT))
        assert submitted.code == 0, submitted.err
        ns.job("fit").wait_until_succeeded()

    fetched = cli("get-files", "fit", "--out", "results")
    assert fetched.code == 0, fetched.err
    assert json.loads((cli.folder / "results/out/later").read_text()) == [TEXT, "x y", TEXT, True, ["first"]]
    assert (cli.folder / "results/out/first").exists()


def seen_by_a_viewer(ns: Namespace) -> str:
    """Return all objects and logs of the namespace that a user with the role `view` can read."""
    ns.api.kubectl("-n", ns.name, "create", "rolebinding", "viewer", "--clusterrole=view", "--user=viewer")
    as_viewer = partial(ns.api.kubectl, "-n", ns.name, "--as=viewer", check=False)
    wait(lambda: as_viewer("auth", "can-i", "list", "pods").startswith("yes"))
    kinds = ns.api.kubectl("api-resources", "--namespaced", "--verbs=list", "--output=name").split()
    objects = [as_viewer("get", kind, "--output=json") for kind in kinds]
    logs = [as_viewer("logs", name_of(pod), "--all-containers") for pod in ns.api.list("pod", ns.name)]
    return "\n".join([*objects, *logs])


@pytest.mark.full
@pytest.mark.needs_own_cluster
def test_a_job_uses_its_tokens_and_a_viewer_finds_none_of_them(
    ns: Namespace, cli: Cli, own_cluster: FaultInjector | None
) -> None:
    assert own_cluster is not None
    token = f"MADE-UP-1 {TEXT}"
    with private_index(own_cluster.address, {"indexed": "MADE-UP-2", "direct": "MADE-UP-3$$"}) as index:
        files = {
            "train.py": USES_TOKENS,
            "requirements.txt": (
                f"--index-url http://ci:MADE-UP-2@{index}/simple\n"
                f"--trusted-host {index}\nindexed\n-r more.txt\n"
            ),
            "more.txt": f"direct @ http://ci:MADE-UP-3$$@{index}/simple/direct/direct-1.0-py3-none-any.whl\n",
            ".gitignore": "private.csv\nlab/__init__.py\n",
            "lab/__init__.py": "",
            "lab/id_rsa": "MADE-UP-4",
            "lab/private.csv": "MADE-UP-5",
        }
        for folder in (".git", "lab"):
            (cli.folder / folder).mkdir()
        for name, text in files.items():
            (cli.folder / name).write_text(text)
        options = ["--env", f"HF_TOKEN={token}", "--requirements", "requirements.txt", "--storage", "1Gi"]
        options += ["--set", "runPolicy.cleanPodPolicy=None"]
        submitted = cli("submit", *options, script=("train.py", hashlib.sha256(token.encode()).hexdigest()))
        assert submitted.code == 0, submitted.err
        job = ns.job("train")
        job.wait_until_succeeded()

    seen = seen_by_a_viewer(ns)

    for proof in ('"kind": "BackupSyncJob"', '"kind": "Pod"', "import direct, indexed", "installing indexed"):
        assert proof in seen, "the viewer reads the job, its pods, its code and its logs"
    assert [line for line in seen.splitlines() if "MADE-UP" in line] == []
    assert ns.api.find("secret", ns.name, "train-submit-env") is not None
    job.delete()
    wait(lambda: ns.api.find("secret", ns.name, "train-submit-env") is None)
