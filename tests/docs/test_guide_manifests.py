"""Every complete manifest in the README and the guide relies on the defaults, and keeps its model."""

import re
from pathlib import Path

import pytest

from backupsync.planner.kube.checkpoint_storage import checkpoint_location
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.spec import parse_manifest
from backupsync.spec.defaults import RULES, is_set

ROOT = Path(__file__).parents[2]
MANIFESTS = [
    pytest.param(block, id=f"{page.stem}-{number}")
    for page in (ROOT / "README.md", *sorted((ROOT / "docs/guide").glob("*.md")))
    for number, block in enumerate(
        re.findall(r"```yaml\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
    )
    if "kind: BackupSyncJob" in block
]


def test_the_manifests_are_found():
    assert len(MANIFESTS) >= 5


@pytest.mark.parametrize("text", MANIFESTS)
def test_a_manifest_leaves_the_defaults_alone(text):
    spec = parse_manifest(text).spec
    assert [rule.path for rule in RULES if is_set(spec, rule.path)] == []


@pytest.mark.parametrize("text", MANIFESTS)
def test_a_manifest_keeps_its_model_on_a_cluster(text):
    assert checkpoint_location(expected_job(parse_manifest(text)), "uid").durable
