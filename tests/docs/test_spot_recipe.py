"""The page on spot machines agrees with the operator's placement of pods, and with that of the mirrors."""

import re
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import yaml
from kubernetes_fakes.pod_rendering import context_of, render

from backupsync.analysis.mirrors import choose_mirrors
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.kube.template_validation import template_problems
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.spec import parse_manifest
from backupsync_operator import render as rendering
from backupsync_operator.render.pod_defaults import PodDefaults

PAGE = (Path(__file__).parents[2] / "docs" / "advanced" / "spot-machines.md").read_text(encoding="utf-8")
(MANIFEST,) = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)


def test_the_manifest_is_valid_and_redistributes():
    job = parse_manifest(MANIFEST)
    assert not list(template_problems(job))
    assert expected_job(job).spec.aggregation.redistributes
    assert job.has_auto_shards


def test_only_workers_and_shards_are_drawn_to_spot_machines():
    written = yaml.safe_load(MANIFEST)["spec"]
    spec = {"worker": written["worker"], "aggregator": written["aggregator"]}
    spec["aggregation"] = {"workers": 2, "shards": 2}
    for role, pool in {"worker": "spot", "shard": "spot", "aggregator": "stable"}.items():
        pod = render(ReplicaId(role, 0, 1), spec)["spec"]
        placement = str([pod.get("nodeSelector"), pod.get("affinity")])
        assert set(re.findall("spot|stable", placement)) == {pool}, role
        assert (
            pool == "stable" or written["worker"]["template"]["spec"]["tolerations"][0] in pod["tolerations"]
        )


def test_the_manifest_turns_off_the_spread_for_which_karpenter_starts_a_machine_per_worker():
    values = yaml.safe_load((Path(__file__).parents[2] / "charts/backupsync/values.yaml").read_text())
    defaults = {
        role: PodDefaults(**values[role]["podDefaults"]) for role in ("worker", "aggregator", "shard")
    }
    context = replace(context_of(yaml.safe_load(MANIFEST)["spec"]), defaults=defaults)
    worker = rendering.pod(context, ReplicaId("worker", 0, 1))["spec"]
    assert worker["topologySpreadConstraints"] == []
    assert "podAntiAffinity" not in worker.get("affinity", {})


def percent_that_take_both_copies(nodes, lost):
    """Try every set of lost nodes, with one shard on each node."""
    copies = [{shard, mirror} for shard, mirror in enumerate(choose_mirrors(tuple(map(str, range(nodes)))))]
    outcomes = [any(part <= set(gone) for part in copies) for gone in combinations(range(nodes), lost)]
    return round(100 * sum(outcomes) / len(outcomes))


def test_the_odds_are_those_of_the_real_placement():
    losses = [int(count) for count in re.findall(r"\| (\d+) lost", PAGE)]
    rows = [list(map(int, re.findall(r"\d+", row))) for row in re.findall(r"(?m)^\| \d+ \|.*%.*", PAGE)]
    assert rows
    for nodes, *percents in rows:
        assert percents == [percent_that_take_both_copies(nodes, lost) for lost in losses]
