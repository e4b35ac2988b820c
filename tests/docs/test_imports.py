"""Every import of BackupSync that the manual or an example shows works."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FILES = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*.py")]
IMPORT = re.compile(r"^ *((?:from backupsync[\w.]* import \w+(?:, \w+)*|import backupsync[\w.]*))", re.M)
STATEMENTS = sorted({found for file in FILES for found in IMPORT.findall(file.read_text(encoding="utf-8"))})


def test_the_documented_client_is_among_them():
    assert "from backupsync.cluster import Client, Ended" in STATEMENTS


@pytest.mark.parametrize("statement", STATEMENTS)
def test_the_import_works(statement):
    if "backupsync.cluster" in statement:
        pytest.importorskip("kubernetes")
    exec(statement, {})
