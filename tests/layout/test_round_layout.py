"""The aggregator's round keeps its algorithm apart from the optional features."""

import ast
from pathlib import Path

import pytest

ROUND = Path(__file__).parents[2] / "aggregator_image/backupsync_aggregator/round"
OWNERS = {
    "adaptive_wait": "features/adaptive_wait.py",
    "evaluations": "features/evaluation/",
    "global_batch": "features/redistribution/",
    "redistribution": "features/redistribution/",
    "streams": "features/streams/",
}
"""The attributes of `State` that belong to a feature, and the modules that may change them."""
CHANGING_METHODS = {"add", "append", "clear", "discard", "extend", "pop", "remove", "setdefault", "update"}


def changed_attributes(source):
    """Return the attributes of `state` that the source assigns to, or whose containers it changes."""
    changed = set()
    for node in ast.walk(ast.parse(source)):
        is_assigned = isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load)
        is_changing_method = isinstance(node, ast.Attribute) and node.attr in CHANGING_METHODS
        path = ast.unparse(node).removeprefix("self._") if is_assigned or is_changing_method else ""
        if path.startswith("state."):
            changed.add(path.split(".")[1])
    return changed


@pytest.mark.parametrize(("attribute", "owner"), OWNERS.items())
def test_only_a_feature_changes_its_state(attribute, owner):
    writers = [
        str(file.relative_to(ROUND))
        for file in ROUND.rglob("*.py")
        if f"state.{attribute}" in (source := file.read_text()) and attribute in changed_attributes(source)
    ]
    assert writers
    assert [writer for writer in writers if not writer.startswith(owner)] == []


def test_the_folders_import_nothing():
    """`state.py` imports the features' records, and the features import `State`, so that would be a cycle."""
    bodies = [ast.parse(file.read_text()).body for file in ROUND.glob("*/**/__init__.py")]
    assert {len(body) for body in bodies} == {1}
