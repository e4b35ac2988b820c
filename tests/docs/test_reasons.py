"""The reference of reasons is current, and the declarations fit the code that reports them.

mypy checks that every reported reason is declared. These tests check what a type cannot say.
"""

import ast
import re
from collections import Counter
from functools import cache
from pathlib import Path

from backupsync import reasons
from backupsync.reasons import groups
from reference_pages import reasons as reference

ROOT = Path(__file__).parents[2]
PACKAGES = ("backupsync", "client", "operator", "aggregator_image", "worker_image")
DECLARED = [entry.reason for group in groups.ALL for entry in group.entries]
PASSED_ON = {
    *("ErrImageNeverPull", "InvalidImageName", "CreateContainerConfigError", "CreateContainerError"),
    *("RunContainerError", "BadRequest", "RequestEntityTooLarge"),  # from Kubernetes
}
"""Reasons that the code reports without naming them."""


@cache
def sources() -> dict[Path, str]:
    paths = (path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    return {path: path.read_text(encoding="utf-8") for path in paths if path.parent.name != "reasons"}


def named_in(text: str) -> set[str]:
    """Return the reasons that a piece of code refers to."""
    return {getattr(reasons, name) for name in re.findall(r"\breasons\.([A-Z_0-9]+)\b", text)} - {""}


def test_the_page_is_current():
    assert (ROOT / reference.PAGE).read_text(encoding="utf-8") == reference.page(), "run `make docs`"


def test_each_reason_is_declared_once_under_its_own_name():
    assert [reason for reason, count in Counter(DECLARED).items() if count > 1] == []
    constants = {name: value for name, value in vars(reasons).items() if name.isupper() and value}
    assert {name.replace("_", ""): value for name, value in constants.items()} == {
        reason.upper(): reason for reason in DECLARED
    }


def test_every_declared_reason_is_used():
    assert set(DECLARED) - named_in("".join(sources().values())) == PASSED_ON


def test_no_reason_is_made_up_outside_the_declarations():
    assert [path for path, text in sources().items() if re.search(r"\bReason\(\s*f?\"", text)] == []


def test_the_planner_reports_a_reason_only_where_the_page_lists_it():
    listed = {g.title: {*g.shared, *(entry.reason for entry in g.entries)} for g in groups.ALL}
    events = set().union(*(found for title, found in listed.items() if "Events" in title))
    checked = set()
    misplaced = []
    for path in (ROOT / "backupsync/planner").rglob("*.py"):
        for node in ast.walk(ast.parse(sources()[path])):
            match node:
                case ast.Call(ast.Attribute(attr="condition"), [ast.Constant(kind), _, reason, *_]):
                    allowed = listed[f"Condition {kind}"]
                case ast.Call(ast.Attribute(attr="emit_event"), [_, reason, *_]):
                    allowed = events
                case ast.Call(ast.Attribute(attr="fail"), [reason, *_]):
                    allowed = listed["Condition Failed"]
                case _:
                    continue
            checked.add(path.parent.name)
            misplaced += [(path.name, node.lineno, name) for name in named_in(ast.unparse(reason)) - allowed]
    assert checked >= {"lifecycle", "kinds", "moves", "job", "roles", "ddp", "recovery", "sharding"}
    assert misplaced == [], "add the group to `also` in the declaration"
