"""The records in which the workers of a local job pass their program's output to `backupsync run`."""

from typing import Literal

from msgspec import Struct

OutputKind = Literal["stdout", "stderr", "warning"]


class OutputRecord(Struct, frozen=True, array_like=True):
    """One write to stdout or stderr, or one Python warning, which a worker appends as a JSON line."""

    kind: OutputKind
    text: str
