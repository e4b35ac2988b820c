"""The options of `submit` arrive in the script, and `--replace` runs edited code among the earlier files."""

import json
import os

import pytest

from support.cli import Cli
from support.namespace import Namespace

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

    for result in ("first", "later"):
        (cli.folder / "tools/settings.py").write_text(f"RESULT = {result!r}")
        submitted = cli("submit", *options, script=("tools/fit.py", TEXT))
        assert submitted.code == 0, submitted.err
        ns.job("fit").wait_until_succeeded()

    fetched = cli("get-files", "fit", "--out", "results")
    assert fetched.code == 0, fetched.err
    assert json.loads((cli.folder / "results/out/later").read_text()) == [TEXT, "x y", TEXT, True, ["first"]]
    assert (cli.folder / "results/out/first").exists()
