"""A field that is declared in `protocol/status_fields.py` reaches the status, the CRD and the client."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

import backupsync

from .schemas import violations

CRD_SCRIPT = Path(__file__).parents[2] / "charts" / "crd.py"
PIPELINE = Path(__file__).with_name("status_pipeline.py")
DECLARATIONS = {
    "    iteration: int = 0\n": '    token_rate: float | None = None\n    """Tokens per second."""\n',
    "    rank: int\n": '    peak_bytes: int = 0\n    """Peak memory."""\n',
}
"""The new fields, by the line before which each is inserted."""


def test_one_declaration_is_enough_for_a_job_metric_and_a_worker_metric(tmp_path):
    package = shutil.copytree(Path(backupsync.__file__).parent, tmp_path / "backupsync")
    source = (package / "protocol" / "status_fields.py").read_text()
    for line, declaration in DECLARATIONS.items():
        source = source.replace(line, declaration + line)
    (package / "protocol" / "status_fields.py").write_text(source)

    command = [sys.executable, "-P", str(PIPELINE), str(CRD_SCRIPT)]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout
    status, client, crd = json.loads(output)

    for shown in (status, client):
        assert shown["progress"]["tokenRate"] == 2.5
        assert shown["ranks"][0]["peakBytes"] == 7
    schema = yaml.safe_load(crd)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]
    assert list(violations(schema, status)) == []
    progress, rank = schema["properties"]["progress"], schema["properties"]["ranks"]["items"]
    assert progress["properties"]["tokenRate"] == {"description": "Tokens per second.", "type": "number"}
    assert rank["properties"]["peakBytes"]["description"] == "Peak memory."
