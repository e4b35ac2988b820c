"""The records in which the workers of a local job pass their program's output to `backupsync run`."""

from typing import Literal

from msgspec import Struct

OutputKind = Literal["stdout", "stderr", "warning"]


class OutputRecord(Struct, frozen=True, array_like=True):
    """One write of a worker's program to stdout or stderr, or one Python warning.

    In a local job, workers append these as JSON lines to a file that `backupsync run` reads.
    """

    kind: OutputKind
    text: str
