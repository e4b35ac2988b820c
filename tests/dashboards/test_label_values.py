"""Every label value in a query is one that the code really exports."""

import inspect
import re
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
import yaml
from prometheus_client.samples import Sample

from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.time_shares import PARTS
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.planner.lifecycle.types.status import JobCondition
from backupsync.planner.stragglers import remediation
from backupsync.planner.stragglers.types import RemediationKind
from backupsync.protocol.control_api import MemberStatus, Phase
from backupsync.protocol.status_fields import Hang
from backupsync.protocol.wire.messages import Outcome
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.shard_timing import ShardTimings
from backupsync_dashboards.registry import DASHBOARDS
from backupsync_operator.telemetry.metrics import STATUSES, Activity, WaitsFor

CHART = Path(__file__).resolve().parents[2] / "charts" / "backupsync"
MATCHER = re.compile(r'(?P<label>\w+)\s*(?:=~|!=|!~|=)\s*"(?P<value>[^"$]*)"')


def expressions() -> list[str]:
    rules = yaml.safe_load((CHART / "alerts" / "backupsync.yaml").read_text())["groups"]
    found = [rule["expr"] for group in rules for rule in group["rules"]]
    for dashboard in DASHBOARDS.values():
        found += [query.expr for panel in dashboard.panels for query in panel.queries]
        found += [annotation.expr for annotation in dashboard.annotations]
    return found


def literals(owner: type, field: str) -> set[str]:
    return set(get_args(get_type_hints(owner)[field]))


def exported(label: str) -> set[str]:
    """Return a label's values on a fresh aggregator's /metrics page."""
    metrics = Metrics()
    metrics.set_phase("Training")
    metrics.set_workers({})
    metrics.shards.publish(2, (), ShardTimings())
    metrics.mirrors.publish(())
    metrics.ddp.publish({0: (0, 0)}, 0.0)
    samples: list[Sample] = [s for family in metrics.registry.collect() for s in family.samples]
    return {s.labels[label] for s in samples if label in s.labels}


def guards_in_source() -> set[str]:
    return set(re.findall(r'Refusal\(\s*"(\w+)"', Path(remediation.__file__).read_text()))


VALUES: dict[str, set[str]] = {
    "phase": set(get_args(Phase)),
    "state": literals(MemberStatus, "state") | exported("state"),
    "outcome": {str(outcome) for outcome in Outcome} | exported("outcome"),
    "type": literals(JobCondition, "type"),
    "status": set(STATUSES),
    "cause": {*CAUSES, *re.findall(r"[A-Z]\w+", inspect.getsource(Hang))},
    "guard": guards_in_source(),
    "quantile": {"0.5", "0.9", "0.99"},
    "role": set(get_args(Role)),
    "waits_for": set(get_args(WaitsFor)),
    "activity": set(get_args(Activity)),
    "part": set(PARTS),
    "verb": {"GET", "POST", "PUT", "PATCH", "DELETE"},
    "resource": {names.PLURAL, "pods"},
    "action": set(get_args(RemediationKind)),
    "attempt": {"1"},
    "code": {"200"},
    "job_name": {".+/.+"},  # the chart's scrape configuration names an observed job KIND/NAME
}
USED: list[Any] = sorted(
    {
        (match["label"], value)
        for expression in expressions()
        for match in MATCHER.finditer(expression)
        for value in match["value"].split("|")
        if value
    }
)


def test_there_are_some_of_each_kind():
    assert {label for label, _ in USED} >= {
        "phase",
        "state",
        "outcome",
        "type",
        "status",
        "guard",
        "quantile",
        "role",
    }


@pytest.mark.parametrize(("label", "value"), USED)
def test_a_value_is_one_that_the_code_gives(label, value):
    assert value in VALUES[label]


def test_phases_and_states_match_the_documented_ones():
    assert {value for label, value in USED if label == "phase"} <= exported("phase")
    assert {value for label, value in USED if label == "state"} <= exported("state")
