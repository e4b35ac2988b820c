"""`--set FIELD=VALUE` and `--name NAME`: fields of a manifest that are said beside it, as for a sweep.

They are put into the document before it is checked, so a value is typed, and refused, as in the file.
"""

import copy
import re
import shlex
from typing import Any, Final, NamedTuple, Self

from backupsync.errors import BackupSyncError
from backupsync.spec.aggregation import OUTER
from backupsync.spec.yaml_subset import YamlProblem, load_yaml

_EXAMPLE: Final = "--set training.optimizer.lr=0.01"
_PART: Final = re.compile(r"((?:\\.|[^.\[\]\\])+)((?:\[\d+\])*)(?:\.|$)")
"""A key, in which a backslash stands before a dot, and positions in the list that it holds."""
_TOP: Final = ("apiVersion", "kind", "metadata", "spec")
_OUTER: Final = ("spec", "aggregation", "outerOptimizer")


class FieldValue(NamedTuple):
    """One field and its value."""

    path: tuple[str | int, ...]
    value: Any
    said: str
    """As the user wrote it."""

    @classmethod
    def parse(cls, said: str) -> Self:
        """Read `FIELD=VALUE`: a field of `spec`, unless it begins at the top. Raises BackupSyncError."""
        field, separator, text = said.partition("=")
        if not separator:
            raise BackupSyncError(f"--set {said}: has no value; write it as in {_EXAMPLE}")
        parts = list(_PART.finditer(field))
        if not parts or "".join(part[0] for part in parts) != field or field.endswith("."):
            raise BackupSyncError(f"--set {said}: {field!r} is no path of a field; write it as in {_EXAMPLE}")
        path: list[str | int] = []
        for part in parts:
            path.append(re.sub(r"\\(.)", r"\1", part[1]))
            path += [int(position) for position in re.findall(r"\d+", part[2])]
        try:
            value = load_yaml(text, f"--set {field}")
        except YamlProblem as error:
            raise BackupSyncError(f"--set {said}: the value is no YAML: {error}") from error
        return cls(tuple(path) if path[0] in _TOP else ("spec", *path), value, said)

    @classmethod
    def of(cls, field: str, value: Any) -> Self:
        """Return a field with a value that needs no reading. Raises BackupSyncError."""
        return cls(cls.parse(f"{field}=null").path, value, f"{field}={value}")

    def put(self, document: dict[str, Any]) -> None:
        """Write the value into the document; null takes the field away. Raises BackupSyncError."""
        place: Any = document
        for index, key in enumerate(self.path):
            last = index == len(self.path) - 1
            if isinstance(key, int):
                if not isinstance(place, list) or key >= len(place):
                    raise self._misplaced(index, place)
                if last:
                    place[key] = self.value
            elif not isinstance(place, dict):
                raise self._misplaced(index, place)
            elif last and self.value is None:
                place.pop(key, None)
            elif last:
                place[key] = self.value
            elif place.get(key) is None and isinstance(self.path[index + 1], int):
                raise BackupSyncError(f"--set {self.said}: the manifest has no {key}; set the whole list")
            elif place.get(key) is None:
                place[key] = {}
            place = None if last else place[key]

    def _misplaced(self, index: int, place: Any) -> BackupSyncError:
        """Say what the manifest has where the path goes on."""
        held = ".".join(map(str, self.path[:index]))
        what = repr(place)
        if isinstance(place, list | dict):
            what = f"a list of {len(place)}" if isinstance(place, list) else "a mapping"
        missing = f"which has no {self.path[index]!r}"
        if isinstance(place, list) and isinstance(self.path[index], str):
            missing += f"; a position is written as in {self.path[index - 1]}[0]"
        return BackupSyncError(f"--set {self.said}: {held} is {what} in the manifest, {missing}")


class SaidBeside(NamedTuple):
    """What is said beside a manifest."""

    settings: tuple[FieldValue, ...] = ()
    name: str | None = None
    """Of the job. Runs of one manifest keep their checkpoints apart by it."""

    @classmethod
    def parse(cls, settings: list[str] | None, name: str | None) -> Self:
        """Read the options. Raises BackupSyncError."""
        return cls(tuple(FieldValue.parse(said) for said in settings or ()), name)

    def applied(self, document: Any) -> Any:
        """Return the document with them; one that is no job stays as it is, for others to refuse."""
        if self == SaidBeside() or not isinstance(document, dict):
            return document
        document = copy.deepcopy(document)
        if self.name is not None:
            self._rename(document, self.name)
        for setting in (*self._kept_of_the_outer(document), *self.settings):
            setting.put(document)
        return document

    def _kept_of_the_outer(self, document: dict[str, Any]) -> list[FieldValue]:
        """Return the default outer optimizer's other fields, where only some of them are set."""
        said = {each.path[3:]: each.value for each in self.settings if each.path[:3] == _OUTER}
        held: Any = document
        for key in _OUTER:
            held = held.get(key) if isinstance(held, dict) else None
        if held is not None or not said or said.get(("name",), "SGD") != "SGD":
            return []
        kept = OUTER | ({} if said.get(("momentum",), 1) else {"nesterov": None})
        return [self.settings[0]._replace(path=(*_OUTER, key), value=value) for key, value in kept.items()]

    @property
    def said(self) -> str:
        """The options that say them again, each after a blank."""
        words = [f"--name {shlex.quote(self.name)}"] if self.name is not None else []
        words += [f"--set {shlex.quote(setting.said)}" for setting in self.settings]
        return "".join(f" {word}" for word in words)

    @staticmethod
    def _rename(document: dict[str, Any], name: str) -> None:
        """Give the job another name, and a directory of its own where the manifest names one."""
        metadata, spec = document.setdefault("metadata", {}), document.get("spec")
        if not isinstance(metadata, dict) or metadata.get("name") == name:
            return
        metadata["name"] = name
        checkpoint = spec.get("checkpoint") if isinstance(spec, dict) else None
        if isinstance(checkpoint, dict) and isinstance(checkpoint.get("path"), str):
            path = checkpoint["path"].rstrip("/")
            bucket = "://" in path and path.count("/") == 2
            checkpoint["path"] = f"{path}{'/' if bucket else '-'}{name}"
