"""How Helm, Flux and Argo CD rate a job's health, by the snippets in docs/advanced/install-options.md."""

import re
from functools import cache
from typing import Any, Literal

import lupa.lua51
import yaml
from tools import ROOT

PAGE = ROOT / "docs" / "advanced" / "install-options.md"
_HEALTH = "resource.customizations.health.backupsync.dev_BackupSyncJob"


def blocks(heading: str) -> list[str]:
    """The YAML blocks below a heading of the page."""
    _, _, rest = PAGE.read_text(encoding="utf-8").partition(f"\n### {heading}\n")
    section, _, _ = rest.partition("\n##")
    return re.findall(r"^```yaml\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


def argo_health(resource: dict[str, Any]) -> str:
    """Argo CD's health of a custom resource, from the page's rule run in Lua 5.1."""
    runtime = lupa.lua51.LuaRuntime()
    judge = runtime.eval(f"function(obj) {_rule()} end")
    answer = dict(judge(runtime.table_from(resource, recursive=True)))
    assert isinstance(answer["message"], str)
    return str(answer["status"])


@cache
def _rule() -> str:
    (config,) = blocks("Argo CD")
    return str(yaml.safe_load(config)["data"][_HEALTH])


Verdict = Literal["InProgress", "Current", "Failed", "Terminating"]


def verdict(resource: dict[str, Any]) -> Verdict:
    """The status that Helm, Flux and kpt give an unknown kind: the rules of kstatus, in order."""
    metadata, status = resource["metadata"], resource.get("status") or {}
    if metadata.get("deletionTimestamp"):
        return "Terminating"
    if status.get("observedGeneration", metadata["generation"]) != metadata["generation"]:
        return "InProgress"
    conditions = {condition["type"]: condition["status"] for condition in status.get("conditions") or ()}
    if conditions.get("Reconciling") == "True":
        return "InProgress"
    if conditions.get("Stalled") == "True":
        return "Failed"
    return "Current" if conditions.get("Ready", "True") == "True" else "InProgress"
