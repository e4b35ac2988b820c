"""Measures YAML while it is parsed, so that a text which is too large is refused before it is built."""

from typing import Final, NamedTuple

import yaml

MAX_BYTES: Final = 4 * 1024 * 1024
"""The limit for a file, and for the characters of its values with aliases expanded. Kubernetes stores 1.5 MiB
for an object, and a manifest may hold a ConfigMap beside its job."""
MAX_VALUES: Final = 100_000
"""The limit for keys, values, lists and mappings with aliases expanded. Parsing that many takes seconds."""
MAX_LEVELS: Final = 200
"""The limit for nested lists and mappings, which is that of pydantic's JSON parser."""
DATA_REMEDY: Final = "keep data in a file of its own"
TOO_DEEP: Final = f"is nested too deeply, with more than {MAX_LEVELS} levels; {DATA_REMEDY}"


class YamlProblem(Exception):  # noqa: N818 -- becomes a Problem of the document
    """The text is not valid YAML, or exceeds a limit."""


class _Size(NamedTuple):
    values: int = 0
    characters: int = 0
    levels: int = 0


class _OpenCollection(NamedTuple):
    start: yaml.CollectionStartEvent
    before: _Size


class SizeCheck:
    """Adds up the events of a YAML parser, and counts each alias as the value that it stands for."""

    def __init__(self) -> None:
        self._total = _Size()
        """Its `levels` is the deepest level that was reached within the innermost open collection."""
        self._open: list[_OpenCollection] = []
        self._anchored: dict[str | None, _Size] = {}

    def add(self, event: yaml.Event) -> None:
        """Count the next event. Raises YamlProblem at a limit, or for an alias within its own value."""
        if isinstance(event, yaml.ScalarEvent):
            self._anchored[event.anchor] = _Size(1, len(event.value))
            self._grow(self._anchored[event.anchor])
        elif isinstance(event, yaml.AliasEvent):
            self._refuse_cycle(event)
            self._grow(self._anchored.get(event.anchor, _Size()))  # PyYAML reports an unknown alias
        elif isinstance(event, yaml.CollectionStartEvent):
            self._open.append(_OpenCollection(event, self._total))
            self._total = self._total._replace(levels=0)
            self._grow(_Size(values=1))
        elif isinstance(event, yaml.CollectionEndEvent):
            start, before = self._open.pop()
            values, characters, levels = self._total
            self._anchored[start.anchor] = _Size(
                values - before.values, characters - before.characters, levels - len(self._open)
            )
            self._total = _Size(values, characters, max(levels, before.levels))

    def _grow(self, size: _Size) -> None:
        self._total = _Size(
            self._total.values + size.values,
            self._total.characters + size.characters,
            max(self._total.levels, len(self._open) + size.levels),
        )
        if self._total.levels > MAX_LEVELS:
            raise YamlProblem(TOO_DEEP)
        if self._total.values > MAX_VALUES:
            raise _too_many(f"{MAX_VALUES:,} values")
        if self._total.characters > MAX_BYTES:
            raise _too_many(f"{MAX_BYTES:,} characters")

    def _refuse_cycle(self, alias: yaml.AliasEvent) -> None:
        for start, _ in self._open:
            if start.anchor == alias.anchor and start.start_mark is not None:
                raise YamlProblem(f"contains itself through an alias in line {start.start_mark.line + 1}")


def _too_many(limit: str) -> YamlProblem:
    return YamlProblem(f"contains more than {limit} once any aliases are expanded; {DATA_REMEDY}")
