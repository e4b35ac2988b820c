"""Generates the values table in the chart's README and docs/reference/helm.md: `python charts/readme.py`.

Each value in values.yaml is documented by the `# --` comment above it.
"""

import json
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from backupsync.runtime.markdown import markdown_table

ROOT: Final = Path(__file__).parents[1]
CHART: Final = ROOT / "charts" / "backupsync"
PAGES: Final = ("charts/backupsync/README.md", "docs/reference/helm.md")
MARK: Final = "<!-- Below: made by `python charts/readme.py` from values.yaml; do not edit. -->\n"
_LONGEST: Final = 60
"""The maximum length of a default that the table shows."""
_KEY: Final = re.compile(r"^(?P<indent> *)(?P<key>[A-Za-z][\w-]*):")


class Value(NamedTuple):
    """One documented value."""

    path: str
    default: Any
    what: str


def described(text: str) -> Iterator[Value]:
    """Yield every value of a values.yaml that has a `# --` comment."""
    values = yaml.safe_load(text)
    parents: list[str] = []
    comment_lines: list[str] = []
    for line in text.splitlines():
        comment = line.strip()
        if comment.startswith("# --"):
            comment_lines = [comment.removeprefix("# --").strip()]
        elif comment.startswith("#") and comment_lines:
            comment_lines.append(comment.removeprefix("#").strip())
        elif match := _KEY.match(line):
            parents = [*parents[: len(match["indent"]) // 2], match["key"]]
            if comment_lines:
                yield Value(".".join(parents), _at(values, parents), " ".join(comment_lines))
            comment_lines = []


def leaves(values: Any, described_paths: set[str], at: str = "") -> Iterator[str]:
    """Yield the path of every value that is a leaf or is documented as a whole."""
    if isinstance(values, dict) and values and at not in described_paths:
        for key, inside in values.items():
            yield from leaves(inside, described_paths, f"{at}.{key}".lstrip("."))
    else:
        yield at


def table(text: str) -> str:
    """Return the table of a values.yaml."""
    rows = ((f"`{value.path}`", _default(value.default), value.what) for value in described(text))
    return markdown_table(("value", "default", "description"), rows) + "\n"


def pages() -> dict[str, str]:
    """Return the text of every page by its path in the repository, keeping the part above the marker."""
    values = table((CHART / "values.yaml").read_text(encoding="utf-8"))
    heads = {name: (ROOT / name).read_text(encoding="utf-8").partition(MARK)[0] for name in PAGES}
    return {name: f"{head}{MARK}\n{values}" for name, head in heads.items()}


def _at(values: Any, path: list[str]) -> Any:
    for key in path:
        values = values[key]
    return values


def _default(value: Any) -> str:
    shown = json.dumps(value)
    return f"`{shown}`" if len(shown) <= _LONGEST else "see values.yaml"


def main(root: Path, say: Callable[[str], object] = sys.stdout.write) -> None:
    """Write every page below the root of the repository."""
    for name, text in pages().items():
        (root / name).write_text(text, encoding="utf-8")
        say(f"{root / name}\n")


if __name__ == "__main__":
    main(ROOT)
