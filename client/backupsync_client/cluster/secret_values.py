"""Moves the values of `--env`, and the passwords of addresses, out of a job and into its Secret's data."""

import base64
import itertools
import json
import re
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.spec.pods import value_at
from backupsync_client.cluster.connection import Object
from backupsync_client.cluster.project_upload.program_configmap import ensure_field, worker_container

PIP_VARIABLE: Final = re.compile(r"\$\{([A-Z0-9_]+)\}")
"""A reference to an environment variable in a pip requirement."""
_LOGIN: Final = re.compile(r'(https?://|://(?=[^\s/?#"]*:[^\s/?#"]*@))([^\s/?#"]+)(?=@)')
"""Over HTTP, a user name alone is usually a token. Elsewhere, as in `ssh://git@host`, it is not secret."""
_SIGNATURE: Final = re.compile(r'(?i)([?&][\w.-]*(?:token|sig|signature|key|password|secret)=)([^\s&#"]+)')
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_POD_VARIABLE: Final = re.compile(rf"(?<!\$)\$\(\w+\)|{PIP_VARIABLE.pattern}")
"""A reference in the value of a container's variable, which the kubelet or the installer expands."""
_CERTAIN_PASSWORD: Final = re.compile(r'://[^\s/?#":]*:[^\s/?#"${@][^\s/?#"]*@')
"""A login for which a job is refused. Its password is no placeholder, such as `$TOKEN` or `{token}`."""


def replace_passwords(
    text: str, replace: Callable[[str], str], variable: re.Pattern[str] = PIP_VARIABLE
) -> str:
    """Return `text` with `replace` applied to each address's login, and to tokens in its query.

    Whatever precedes a reference to a `variable`, as in `ci:${TOKEN}`, is a user name and stays.
    """

    def replace_literal(match: re.Match[str]) -> str:
        start = max((reference.end() for reference in variable.finditer(match[2])), default=0)
        literal = match[2][start:]
        return match[1] + match[2][:start] + replace(literal) if literal.strip(":") else match[0]

    return _SIGNATURE.sub(replace_literal, _LOGIN.sub(replace_literal, text))


def has_password(text: str) -> bool:
    """Whether an address in `text` has a password or token that is written out."""
    return replace_passwords(text, lambda _: "") != text


def hide_passwords(text: str) -> str:
    """Return `text` as a message may show it."""
    return replace_passwords(text, lambda _: "****")


def move_secret_values(job: Object, variables: Collection[str]) -> tuple[Object, dict[str, str]]:
    """Return a job that refers to its Secret for `variables` and passwords, and that Secret's `data`.

    Raises BackupSyncError for a password outside requirements and variables, where no pod could insert it.
    """
    mover = _Mover(job)
    mover.move_variables(variables)
    mover.move_passwords_of_variables()
    mover.move_passwords_of_requirements()
    # A manifest that was read from a cluster has a copy of the earlier job there.
    (mover.job["metadata"].get("annotations") or {}).pop(_LAST_APPLIED, None)
    for field, text in _strings(mover.job, ""):
        if _CERTAIN_PASSWORD.search(text):
            raise BackupSyncError(
                f"{field} = {hide_passwords(text)!r}: contains a password, which everyone who may view the "
                "job could read; pass it with --env NAME or --secret, and let the program read that variable"
            )
    return mover.job, mover.data


class _Mover:
    def __init__(self, job: Object) -> None:
        self.job: Object = _copy(job)
        self.data: dict[str, str] = {}
        self._secret_name = names.variables_name(job["metadata"]["name"])
        text = json.dumps(job, default=str)
        candidates = (f"URL_PASSWORD_{number}" for number in itertools.count(1))
        self._unused_names = (name for name in candidates if name not in text)

    def move_variables(self, variables: Collection[str]) -> None:
        if not variables:
            return
        worker = self._worker()
        worker["env"] = [
            self._store(entry["name"], _unescaped(entry["value"]))
            if entry.get("name") in variables
            else entry
            for entry in worker["env"]
        ]

    def move_passwords_of_variables(self) -> None:
        for role in ("worker", "aggregator", "shard"):
            pod = value_at(self.job, "spec", role, "template", "spec") or {}
            for container in (*(pod.get("initContainers") or ()), *(pod.get("containers") or ())):
                self._move_passwords_of(container)

    def move_passwords_of_requirements(self) -> None:
        def move(password: str) -> str:
            return f"${{{self._define_in(self._worker(), password)}}}"

        program = self.job["spec"]["program"]
        if requirements := program.get("requirements"):
            program["requirements"] = [replace_passwords(requirement, move) for requirement in requirements]

    def _move_passwords_of(self, container: Object) -> None:
        def move(password: str) -> str:
            return f"$({self._define_in(container, _unescaped(password))})"

        for entry in container.get("env") or ():
            if isinstance(entry.get("value"), str):
                entry["value"] = replace_passwords(entry["value"], move, _POD_VARIABLE)

    def _define_in(self, container: Object, password: str) -> str:
        """Give a container a new variable, and return its name. It comes first, so that others can use it."""
        name = next(self._unused_names)
        container["env"] = [self._store(name, password), *(container.get("env") or ())]
        return name

    def _store(self, name: str, value: str) -> Object:
        self.data[name] = base64.b64encode(value.encode(errors="surrogateescape")).decode()
        return {"name": name, "valueFrom": {"secretKeyRef": {"name": self._secret_name, "key": name}}}

    def _worker(self) -> Object:
        return worker_container(ensure_field(ensure_field(self.job["spec"], "worker", {}), "template", {}))


def _unescaped(value: str) -> str:
    """The kubelet turns `$$` into `$` in a container's values, but takes those of a Secret as they are."""
    return value.replace("$$", "$")


def _copy(value: Any) -> Any:
    """Return a deep copy in which, unlike with `copy.deepcopy`, YAML aliases no longer share anything."""
    if isinstance(value, dict):
        return {key: _copy(item) for key, item in value.items()}
    return [_copy(item) for item in value] if isinstance(value, list) else value


def _strings(value: Any, field: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, str):
        yield field.removeprefix("."), value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _strings(item, f"{field}.{key}")
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _strings(item, f"{field}[{index}]")
