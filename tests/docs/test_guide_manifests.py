"""Every complete manifest in the README and the guide is fast, and keeps its model on a cluster."""

import re
from pathlib import Path

import pytest

from backupsync.kube.checkpoint_storage import checkpoint_location
from backupsync.spec import parse_manifest, suggestions
from backupsync.spec.features import value_of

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
def test_a_manifest_turns_on_every_speed_setting_that_applies(text):
    spec = parse_manifest(text).spec
    unset = dict.fromkeys(("shards", "adaptive_wait", "overlap_forward"))
    bare = spec.model_copy(update={"aggregation": spec.aggregation.model_copy(update=unset)})
    for path, value in suggestions.speedups(bare).items():
        assert value_of(spec, path) == value, path


@pytest.mark.parametrize("text", MANIFESTS)
def test_a_manifest_keeps_its_model_on_a_cluster(text):
    assert checkpoint_location(parse_manifest(text), "uid").durable
