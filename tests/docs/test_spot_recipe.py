"""The guide's node selectors for spot machines agree with the operator's default affinities."""

import re
from pathlib import Path

import pytest
import yaml
from pod_rendering import render

from backupsync.lifecycle.types import ReplicaId

GUIDE = Path(__file__).parents[2] / "docs" / "advanced" / "shards.md"


@pytest.mark.parametrize("stable", ["aggregator", "chief"])
def test_only_workers_and_shards_are_drawn_to_spot_machines(stable):
    (recipe,) = re.findall(r"```yaml\n([^`]*pool: spot[^`]*)```", GUIDE.read_text(encoding="utf-8"))
    spec = yaml.safe_load(recipe.replace("aggregator", stable))["spec"]
    spec["aggregation"] = {"workers": 2, "shards": 2}
    if stable == "chief":
        spec |= {"program": {"script": "train.py", "chief": True}, "training": {}}
    for role, pool in {"worker": "spot", "shard": "spot", "aggregator": "stable", stable: "stable"}.items():
        pod = render(ReplicaId(role, 0, 1), spec)["spec"]
        placement = str([pod.get("nodeSelector"), pod.get("affinity")])
        assert set(re.findall("spot|stable", placement)) == {pool}, role
