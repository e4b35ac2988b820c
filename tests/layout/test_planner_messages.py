"""The planner quotes the messages of pods and of the API server, but decides only by their classification."""

import ast
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "backupsync/planner"
CLASSIFIERS = {"lifecycle/types/observed.py", "lifecycle/types/replica_messages.py"}
OWN_MESSAGES = {"lifecycle/job/conditions.py": ["problem not in accepted.message"]}
"""The planner looks into a condition that it has written itself, so that it emits each event only once."""
TEXT_FIELDS = {"message", "why", "detail", "problem", "gpu_problem", "refusal"}
SEARCHING_METHODS = {"startswith", "endswith", "find", "index", "count"}


def is_text(node):
    return getattr(node, "attr", getattr(node, "id", "")) in TEXT_FIELDS


def searches(source):
    """Return the expressions that look for words in a message, and the imports of `re`."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Compare(left=ast.Constant(value="\n")):  # only the layout of a quotation
                pass
            case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[text]) if is_text(text):
                found.append(ast.unparse(node))
            case ast.Attribute(value=text, attr=method) if method in SEARCHING_METHODS and is_text(text):
                found.append(ast.unparse(node))
            case ast.Import(names=[ast.alias(name="re")]):
                found.append(ast.unparse(node))
    return found


def test_no_decision_searches_a_message():
    files = [PACKAGE / "moves.py", *(PACKAGE / "lifecycle").rglob("*.py")]
    sources = {str(file.relative_to(PACKAGE)): file.read_text() for file in files}
    found = {name: searches(source) for name, source in sources.items() if name not in CLASSIFIERS}
    assert {name: lines for name, lines in found.items() if lines} == OWN_MESSAGES


@pytest.mark.parametrize("source", ['"quota" in decision.why', 'pod.message.startswith("x")', "import re"])
def test_a_search_is_found(source):
    assert searches(source)
