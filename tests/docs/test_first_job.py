"""The first tutorial shows the manifest that `backupsync init` writes."""

import re
from pathlib import Path

import yaml

from backupsync_client.cli.commands.init import Template, init

PAGE = Path(__file__).parents[2] / "docs" / "guide" / "first-job.md"


def test_the_manifest_is_the_template(tmp_path):
    shown, _ = re.findall(r"```yaml\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    init(tmp_path, Template.PROGRAM, "first-job")
    assert yaml.safe_load(shown) == yaml.safe_load((tmp_path / "job.yaml").read_text(encoding="utf-8"))
