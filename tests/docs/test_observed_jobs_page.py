"""The manual's pods ask to be scraped on the port that they serve, and its sbatch script lists its target."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

PAGE = (Path(__file__).parents[2] / "docs/advanced/observe-other-jobs.md").read_text(encoding="utf-8")
MANIFESTS = {
    manifest["kind"]: manifest["spec"]
    for manifest in map(yaml.safe_load, re.findall(r"```yaml\n(apiVersion.*?)```", PAGE, re.DOTALL))
}
SLURM_STUBS = """
scontrol() { printf 'gpu-1\\ngpu-2\\n'; }
srun() { echo "$1" >&2; SLURM_NODEID=3 "${@:2}"; }
torchrun() { echo "$BACKUPSYNC_OBSERVE $*"; cat "$SLURM_JOB_ID.yaml"; }
export -f torchrun
"""


@pytest.mark.parametrize(
    "jobset",
    [MANIFESTS["JobSet"], MANIFESTS["ClusterTrainingRuntime"]["template"]["spec"]],
    ids=["JobSet", "ClusterTrainingRuntime"],
)
def test_a_pod_has_the_label_the_port_and_the_variables(jobset):
    (replicated,) = jobset["replicatedJobs"]
    pod = replicated["template"]["spec"]["template"]
    (container,) = pod["spec"]["containers"]
    variables = {variable["name"]: variable for variable in container["env"]}
    assert pod["metadata"]["labels"] == {"backupsync.dev/observe": "true"}
    port = int(variables["BACKUPSYNC_METRICS_PORT"]["value"])
    assert container["ports"] == [{"name": "backupsync", "containerPort": port}]
    assert variables["BACKUPSYNC_OBSERVE"]["value"] == "1"
    assert variables["BACKUPSYNC_NODE"]["valueFrom"] == {"fieldRef": {"fieldPath": "spec.nodeName"}}


def test_the_sbatch_script_lists_the_first_node_while_the_job_runs(tmp_path):
    (script,) = re.findall(r"```bash\n(.*?)```", PAGE, re.DOTALL)
    job = {"ID": "7", "NODELIST": "gpu-[1-4]", "NUM_NODES": "4", "PARTITION": "gpus"}
    (cpus,) = re.findall(r"(?m)^#SBATCH --cpus-per-task=(\d+)$", script)
    variables = {f"SLURM_JOB_{name}": value for name, value in job.items()} | {"SLURM_CPUS_PER_TASK": cpus}
    done = subprocess.run(
        ["bash", "-c", SLURM_STUBS + script.replace("/shared/prometheus", str(tmp_path))],
        env=os.environ | variables,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )
    command, _, targets = done.stdout.partition("\n")
    assert command == "1 --nnodes=4 --nproc-per-node=8 --node-rank=3 --master-addr=gpu-1 train.py"
    assert done.stderr.split() == [f"--cpus-per-task={cpus}"]
    assert int(cpus) >= 8, "each rank needs a CPU"
    labels = {"namespace": "gpus", "job_name": "Slurm/7", "role": "aggregator"}
    assert yaml.safe_load(targets) == [{"targets": ["gpu-1:9400"], "labels": labels}]
    assert not list(tmp_path.iterdir())
