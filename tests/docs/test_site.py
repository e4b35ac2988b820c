"""The site includes the files that its pages link to, and refuses a page that the navigation lacks."""

import subprocess
from importlib import import_module
from pathlib import Path

import pytest
from message_facts import mentions

ROOT = Path(__file__).parents[2]
NAV = "nav:\n  - Overview: README.md\n"


@pytest.fixture
def stage(tmp_path, monkeypatch):
    """Return a function that stages a repository with the given files, and returns the problems."""
    monkeypatch.syspath_prepend(ROOT)

    def run(files, nav=NAV):
        for name, text in files.items():
            (tmp_path / "repo" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "repo" / name).write_text(text)
        subprocess.run(["git", "init", "-q", tmp_path / "repo"], check=True)
        return import_module("website.build").stage(tmp_path / "repo", nav, tmp_path)

    return run


def test_links_out_of_docs_lead_to_pages_and_back(stage, tmp_path):
    files = {
        "docs/README.md": "[`a`](../examples/a.py), [all](../examples) and [notes](../bench#method)\n",
        "examples/a.py": 'TEXT = """\n```\n"""\n',
        "bench/README.md": "[back](../docs/README.md)\n",
    }
    assert stage(files) == []
    copies = tmp_path / "docs" / "repository"
    assert (tmp_path / "docs/README.md").read_text() == (
        "[`a`](repository/examples/a.py.md), [all](repository/examples/index.md)"
        " and [notes](repository/bench/README.md#method)\n"
    )
    assert (copies / "bench/README.md").read_text() == "[back](../../README.md)\n"
    assert (copies / "examples/a.py").read_text() == files["examples/a.py"]
    assert f"````python\n{files['examples/a.py']}````\n" in (copies / "examples/a.py.md").read_text()
    assert "[`a.py`](a.py.md)" in (copies / "examples/index.md").read_text()


def test_code_is_not_read_as_a_link_and_keeps_its_pipes(stage, tmp_path):
    code = "`table[key](x)`\n\n```text\n| `a\\|b` [key](x)\n```\n\n"
    assert stage({"docs/README.md": code + "| `a\\|b` | c \\| d |\n"}) == []
    assert (tmp_path / "docs/README.md").read_text() == code + "| `a|b` | c \\| d |\n"


@pytest.mark.parametrize("target", ["missing.md", "../ignored.txt", "../.."])
def test_a_link_to_something_that_is_not_in_the_repository_is_a_problem(stage, target):
    files = {"docs/README.md": f"[x]({target})\n", ".gitignore": "ignored.txt\n", "ignored.txt": ""}
    (problem,) = stage(files)
    assert mentions(problem, "docs/README.md", target, "not in the repository")


def test_the_navigation_must_list_exactly_the_pages(stage):
    unlisted, missing = stage({"docs/README.md": "", "docs/new.md": ""}, NAV + "  - old.md\n")
    assert mentions(unlisted, "docs/new.md", "not in the nav")
    assert mentions(missing, "old.md", "does not exist")


def test_a_folder_in_the_navigation_stands_for_its_pages(stage, tmp_path):
    files = dict.fromkeys(["docs/README.md", "docs/adr/0001.md", "docs/adr/README.md"], "")
    assert stage(files, NAV + "  - Decisions: adr/\n") == []
    expanded = "  - Decisions:\n      - adr/README.md\n      - adr/0001.md\n"
    assert (tmp_path / "mkdocs.yml").read_text() == NAV + expanded
