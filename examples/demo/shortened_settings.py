"""Lists the straggler settings that a demo changes, so that a replacement takes seconds and not minutes."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rich.table import Table

from backupsync.spec import StragglerRule, StragglerSpec, load_manifest


def shortened_settings(manifest: Path) -> Table:
    """Return a table of the fields of `spec.stragglers` that differ from their defaults, except the mode."""
    used = load_manifest(manifest).spec.stragglers
    # A manifest that sets nothing but the mode gets the break-even rule.
    defaults = dict(_fields(StragglerSpec(mode=used.mode, rule=StragglerRule.BREAK_EVEN)))
    table = Table("shortened setting", "here", "default", box=None, padding=(0, 3, 0, 0))
    for field, value in _fields(used):
        if value not in (None, defaults[field]):
            table.add_row(field, _as_yaml(value), _as_yaml(defaults[field]))
    return table


def _fields(spec: StragglerSpec) -> Iterator[tuple[str, Any]]:
    for name, value in spec.model_dump(mode="json", by_alias=True).items():
        if isinstance(value, dict):
            yield from ((f"stragglers.{name}.{inner}", each) for inner, each in value.items())
        else:
            yield f"stragglers.{name}", value


def _as_yaml(value: Any) -> str:
    return json.dumps(value).strip('"').removesuffix(".0")
