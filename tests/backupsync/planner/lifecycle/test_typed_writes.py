"""mypy checks the field names and values that the planner writes to the status."""

import re
import subprocess
import sys
from pathlib import Path
from typing import get_type_hints

import pytest

from backupsync.planner import lifecycle
from backupsync.planner.lifecycle.types import changes, status

PACKAGE = Path(lifecycle.__file__).parent
MYPY_CONFIGURATION = f"""
[mypy]
mypy_path = {PACKAGE.parents[1]}
# Reading the other packages, and torch with them, would take half a minute.
follow_imports = skip
[mypy-backupsync.planner.lifecycle.*]
follow_imports = silent
"""
WRITES = """
from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.ddp.workers import update_group
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder

def step(draft: PlanBuilder) -> None:
    draft.update(phase="Running", halted_at=None)
    draft.update(phaze="Running")  # call-arg
    draft.update(phase="Walking")  # arg-type
    draft.update_aggregator(seen=True)
    draft.update_aggregator(sean=True)  # call-arg
    update_group(draft, restarts=1)
    update_group(draft, restart=1)  # call-arg
    update_group(draft, restarts=None)  # arg-type
    draft.update_history(0, crashes=1)
    draft.update_history(0, crashs=1)  # call-arg
    draft.update_history(0, crashes="1")  # arg-type
    draft.condition("Ready", "True", reasons.TRAINING)
    draft.condition("Redy", "True", reasons.TRAINING)  # arg-type
    draft.condition("Ready", True, reasons.TRAINING)  # arg-type
    structs.replace(draft.status.key, refused=True)
    structs.replace(draft.status.key, refuzed=True)  # call-arg
    structs.replace(draft.status.key, refused="yes")  # arg-type
"""


def test_the_changes_of_a_history_have_its_fields_and_their_types():
    fields = get_type_hints(status.RankHistory)
    del fields["rank"]
    assert get_type_hints(changes.RankHistoryChanges) == fields


def test_no_module_of_the_planner_uses_the_unchecked_replace():
    checked = re.compile(r"@takes_fields_of\(\w+\)\s+def .*")
    unchecked = re.compile(r"from msgspec import .*\bstructs\b|msgspec\.structs|\*\*\w+: Any")
    sources = {path: checked.sub("", path.read_text()) for path in PACKAGE.rglob("*.py")}
    assert [path.name for path, source in sources.items() if unchecked.search(source)] == ["structs.py"]


@pytest.mark.integration
def test_mypy_refuses_a_misspelt_field_and_a_wrong_type(tmp_path):
    pytest.importorskip("mypy")
    (tmp_path / "writes.py").write_text(WRITES)
    (tmp_path / "mypy.ini").write_text(MYPY_CONFIGURATION)
    command = [sys.executable, "-m", "mypy", "writes.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    errors = re.findall(r"writes\.py:(\d+): error: .*\[([\w-]+)\]", output)
    lines = enumerate(WRITES.splitlines(), start=1)
    assert errors == [(str(number), line.partition("# ")[2]) for number, line in lines if "# " in line], (
        output
    )
