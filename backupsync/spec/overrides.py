"""Command-line overrides of manifest fields: `--set FIELD=VALUE` and `--name NAME`.

They are applied before validation, so values are parsed and checked as they are in the file.
"""

import copy
import re
import shlex
from typing import Any, Final, NamedTuple, Self

from backupsync.errors import BackupSyncError
from backupsync.runtime.formatting import shorten
from backupsync.spec.aggregation import DEFAULT_OUTER_OPTIMIZER
from backupsync.spec.pods import value_at
from backupsync.spec.yaml_limits import YamlProblem
from backupsync.spec.yaml_loader import load_yaml

_EXAMPLE: Final = "--set training.optimizer.lr=0.01"
_PART: Final = re.compile(r"((?:\\.|[^.\[\]\\])+)((?:\[\d+\])*)(?:\.|$)")
"""One segment of a field path: a key, whose dots are escaped with a backslash, and list indices."""
_SHOWN_LENGTH: Final = 200
"""How many characters of an invalid value its error repeats, so that the cause stays in view."""
_TOP: Final = ("apiVersion", "kind", "metadata", "spec")
_OUTER: Final = ("spec", "aggregation", "outerOptimizer")


class Override(NamedTuple):
    """A new value for one field of the manifest, from the command line's `--set FIELD=VALUE`."""

    path: tuple[str | int, ...]
    value: Any
    argument: str
    """The `FIELD=VALUE` text of the `--set` option, for messages and for repeating the command."""
    option: str = ""
    """The shorthand that the user wrote instead of `--set`, such as `--workers 6`."""

    @classmethod
    def parse(cls, argument: str) -> Self:
        """Parse the `FIELD=VALUE` of a `--set` option, whose value is YAML. Raises BackupSyncError.

        FIELD is a dotted path in the manifest, relative to `spec` unless it starts with a top-level key.
        """
        field, separator, text = argument.partition("=")
        if not separator:
            raise BackupSyncError(f"--set {argument}: has no value; write it as in {_EXAMPLE}")
        parts = list(_PART.finditer(field))
        if not parts or "".join(part[0] for part in parts) != field or field.endswith("."):
            raise BackupSyncError(
                f"--set {argument}: {field!r} is not a valid field path; write it as in {_EXAMPLE}"
            )
        path: list[str | int] = []
        for part in parts:
            path.append(re.sub(r"\\(.)", r"\1", part[1]))
            path += [int(position) for position in re.findall(r"\d+", part[2])]
        try:
            value = load_yaml(text, f"--set {field}")
        except YamlProblem as error:
            raise BackupSyncError(
                f"--set {field}={shorten(text, _SHOWN_LENGTH)}: the value {error}"
            ) from error
        return cls(tuple(path) if path[0] in _TOP else ("spec", *path), value, argument)

    @classmethod
    def of(cls, field: str, value: Any) -> Self:
        """Create the equivalent of `--set` for a parsed `value`. Raises BackupSyncError for a bad path."""
        return cls(cls.parse(f"{field}=null").path, value, f"{field}={value}")

    def put(self, document: dict[str, Any]) -> None:
        """Write the value into `document`; null removes the field. Raises BackupSyncError for a bad path."""
        place: Any = document
        for index, key in enumerate(self.path):
            last = index == len(self.path) - 1
            if isinstance(key, int):
                if not isinstance(place, list) or key >= len(place):
                    raise self._path_error(index, place)
                if last:
                    place[key] = self.value
            elif not isinstance(place, dict):
                raise self._path_error(index, place)
            elif last and self.value is None:
                place.pop(key, None)
            elif last:
                place[key] = self.value
            elif place.get(key) is None and isinstance(self.path[index + 1], int):
                raise BackupSyncError(
                    f"--set {self.argument}: the manifest has no {key}, so a single item cannot be set; set "
                    "the whole list"
                )
            elif place.get(key) is None:
                place[key] = {}
            place = None if last else place[key]

    def _path_error(self, index: int, place: Any) -> BackupSyncError:
        """Return the error for a path whose segment `index` does not exist in `place`."""
        parent_path = ".".join(map(str, self.path[:index]))
        description = repr(place)
        if isinstance(place, list | dict):
            description = f"a list of length {len(place)}" if isinstance(place, list) else "a mapping"
        missing = f"which has no {self.path[index]!r}"
        if isinstance(place, list) and isinstance(self.path[index], str):
            missing += f"; write a list index as in {self.path[index - 1]}[0]"
        return BackupSyncError(
            f"--set {self.argument}: {parent_path} is {description} in the manifest, {missing}"
        )


class Overrides(NamedTuple):
    """All command-line overrides of a manifest."""

    settings: tuple[Override, ...] = ()
    name: str | None = None
    """The job's new name, which also gives it a separate checkpoint directory."""

    @classmethod
    def parse(cls, settings: list[str] | None, name: str | None) -> Self:
        """Parse the `--set` and `--name` options. Raises BackupSyncError."""
        return cls(tuple(Override.parse(argument) for argument in settings or ()), name)

    def applied(self, document: Any) -> Any:
        """Return a copy of the parsed manifest `document` with `--set` and `--name` applied."""
        if self == Overrides() or not isinstance(document, dict):
            return document
        document = copy.deepcopy(document)
        if self.name is not None:
            self._rename(document, self.name)
        for setting in (*self._outer_defaults(document), *self.settings):
            setting.put(document)
        return document

    def _outer_defaults(self, document: dict[str, Any]) -> list[Override]:
        """Write out the default `outerOptimizer` if `--set` changes a field, so that the others stay."""
        given = {setting.path[3:]: setting.value for setting in self.settings if setting.path[:3] == _OUTER}
        if value_at(document, *_OUTER) is not None or not given or given.get(("name",), "SGD") != "SGD":
            return []
        kept = dict(DEFAULT_OUTER_OPTIMIZER)
        if ("momentum",) in given and not given[("momentum",)]:
            kept["nesterov"] = None  # torch refuses it without momentum
        return [self.settings[0]._replace(path=(*_OUTER, key), value=value) for key, value in kept.items()]

    @property
    def as_options(self) -> str:
        """The `--name`, `--set` and shorthand options that repeat these overrides, each after a space."""
        words = [f"--name {shlex.quote(self.name)}"] if self.name is not None else []
        words += [setting.option or f"--set {shlex.quote(setting.argument)}" for setting in self.settings]
        return "".join(f" {word}" for word in words)

    @staticmethod
    def _rename(document: dict[str, Any], name: str) -> None:
        """Rename the job, and append the name to its checkpoint path if it has one."""
        metadata = document.setdefault("metadata", {})
        if not isinstance(metadata, dict) or metadata.get("name") == name:
            return
        metadata["name"] = name
        checkpoint = value_at(document, "spec", "checkpoint")
        if isinstance(value_at(checkpoint, "path"), str):
            path = checkpoint["path"].rstrip("/")
            bucket = "://" in path and path.count("/") == 2
            checkpoint["path"] = f"{path}{'/' if bucket else '-'}{name}"
