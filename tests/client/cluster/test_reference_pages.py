"""The generated reference pages are up to date, and their examples type-check."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import backupsync
from reference_pages import client as reference

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
MYPY = """
[mypy]
strict = True
python_version = 3.11
plugins = pydantic.mypy
cache_dir = .mypy_cache/examples
follow_imports = silent
[mypy-torch.*,kubernetes.*,matplotlib.*,numpy.*]
follow_imports = skip
follow_imports_for_stubs = True
[mypy-example_0,example_1]
disallow_any_expr = True
"""
"""Large libraries are skipped. Their types become Any, which fails the check if an example uses one."""


@pytest.mark.parametrize("name", sorted(reference.pages()))
def test_a_page_is_up_to_date(name):
    committed = (DOCS / "reference" / name).read_text(encoding="utf-8")
    assert committed == reference.pages()[name], "regenerate it: python -m reference_pages.client"


def test_the_program_api_describes_every_exported_name():
    described = re.findall(r"^### `(\w+)`$", reference.pages()["program.md"], re.MULTILINE)
    assert {*backupsync.__all__, "run", "JobFailed"} <= set(described)


def test_a_signature_shows_every_kind_of_parameter():
    source = "def f(a: int, b: int = 1, *, c: str, d: bool = False, **e: float) -> int: ..."
    assert f"```py\n{source[4:-5]}\n```" in reference.function_section(source, "f")


@pytest.mark.integration
def test_the_examples_type_check(tmp_path):
    pytest.importorskip("mypy")
    files = []
    page = (DOCS / "reference" / "python-client.md").read_text(encoding="utf-8")
    for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        files.append(tmp_path / f"example_{len(files)}.py")
        files[-1].write_text(block, encoding="utf-8")
    assert files
    (tmp_path / "mypy.ini").write_text(MYPY, encoding="utf-8")
    command = [sys.executable, "-m", "mypy", "--config-file", tmp_path / "mypy.ini", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
