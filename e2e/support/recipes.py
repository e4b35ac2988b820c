"""The code of the manual's recipes for saving on SIGTERM."""

import re
from pathlib import Path
from typing import Final

_GUIDE: Final = Path(__file__).parents[2] / "docs/advanced/save-on-sigterm.md"
_FRAMEWORKS: Final = ("loop", "trainer", "lightning")
"""In the order of the page."""


def with_recipe(setup: str, framework: str) -> str:
    """Return a script that runs `setup`, which defines the user's names, and then a framework's recipe."""
    blocks = re.findall(r"```python\n(.*?)```", _GUIDE.read_text(), re.DOTALL)
    return f"{setup}\n{dict(zip(_FRAMEWORKS, blocks, strict=True))[framework]}"
