"""Keeps a job on one version of its program, by comparing the digests that its workers report."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from backupsync import reasons
from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.frames import Rejected
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import OTHER_PROGRAM
from backupsync_aggregator.program_code import OPTIMIZER_FILES

_OUTPUT: Final = ""
"""Stands for the digest of a file that the program writes itself, and that is never compared."""
_FROZEN: Final = frozenset({wire.LOCAL_PARAMETERS, wire.LOCAL_PARAMETER_SUMS})


class ProgramVersions:
    """Refuses workers whose files differ from the job's, and warns about changes at a resume.

    The first worker that reports a file fixes its version until the job is next resumed, unless the
    aggregator has already imported it for the optimizer. Checkpoints pass those versions on to an aggregator
    that replaces this one, whose first worker may be a new one. The frozen parameters are fixed for good,
    because the trained ones fit only those.
    """

    def __init__(self, progress: Mapping[str, Any], session: str) -> None:
        """`progress` is the checkpoint's, or empty. `session` changes whenever the job is resumed."""
        self._before: dict[str, str] = dict(progress.get("program", {}))
        self._session = session
        self._resumed_at: int = progress.get("iteration", 0)
        """A warning about changed code or data names it, as it stays in the status after later resumes."""
        frozen_names = sorted(_FROZEN.intersection(self._before))
        fixed_names = [*progress.get("program_fixed", {}).get(session, ()), *frozen_names]
        self._fixed = {name: self._before[name] for name in fixed_names}
        """The hex digest that every worker must have for each file, by name."""
        OPTIMIZER_FILES.expect(self._fixed)
        self._outputs = {name for name, digest in self._before.items() if digest == _OUTPUT}
        self._warned: set[str] = set()

    @property
    def is_fixed(self) -> bool:
        """Whether the job has files that a joining worker may differ in."""
        return bool(self._fixed)

    def saved(self) -> dict[str, Any]:
        """Return the checkpoint's entries about the program's files."""
        return {
            "program": self._before | self._fixed | dict.fromkeys(sorted(self._outputs), _OUTPUT),
            "program_fixed": {self._session: list(self._fixed)},
        }

    def compare(self, worker: str, files: Mapping[str, bytes | None]) -> list[Remark]:
        """Record a worker's digests, and return each kind of warning once. Raises Rejected.

        None stands for a file that the program has written. A rejection records nothing.
        """
        digests = {
            name: digest.hex()
            for name, digest in files.items()
            if digest is not None and name not in self._outputs
        }
        known = self._fixed | OPTIMIZER_FILES.used
        differing = [name for name, digest in digests.items() if known.get(name, digest) != digest]
        _refuse_other_program(differing)
        new = {name: digest for name, digest in digests.items() if name not in self._fixed}
        self._fixed |= new
        self._outputs.update(name for name, digest in files.items() if digest is None)
        if wire.EXAMPLE_LENGTHS in differing:
            return [_other_lengths(worker)]
        remarks = [remark for remark in self._changes(new) if remark.reason not in self._warned]
        self._warned.update(remark.reason for remark in remarks)
        return remarks

    def _changes(self, new: Mapping[str, str]) -> Iterator[Remark]:
        changed = [name for name, digest in new.items() if self._before.get(name, digest) != digest]
        if wire.EXAMPLE_LENGTHS in changed:
            changed.remove(wire.EXAMPLE_LENGTHS)
            yield Remark(
                reasons.DATA_CHANGED,
                f"lengths(dataset) returns other lengths than before the job resumed at iteration "
                f"{self._resumed_at}, so this epoch may repeat some examples and leave out others",
                "no action is needed if the data was changed on purpose",
            )
        if changed:
            yield Remark(
                reasons.PROGRAM_CHANGED,
                f"the job resumed at iteration {self._resumed_at} with a different version of "
                f"{_listed(changed)} than the one that wrote that checkpoint",
                "no action is needed if the change was intended",
            )


def _refuse_other_program(differing: list[str]) -> None:
    if files := [name for name in differing if name not in (*_FROZEN, wire.EXAMPLE_LENGTHS)]:
        raise Rejected(
            wire.RefusalCode.PROGRAM,
            f"{OTHER_PROGRAM}: it has a different version of {_listed(files)}; a job takes up edited files "
            "only when it is suspended and resumed",
        )
    if _FROZEN.intersection(differing):
        raise Rejected(
            wire.RefusalCode.PROGRAM,
            f"{OTHER_PROGRAM}: it has loaded different frozen parameters than the job trains with; load the "
            "same base model in the same dtype, for example by pinning its revision, or start a new job",
        )


def _other_lengths(worker: str) -> Remark:
    return Remark(
        reasons.WRONG_DATA,
        f"lengths(dataset) has returned other lengths in {worker} than in the workers before it, so an epoch "
        "would have some examples twice, and others never",
        "give every worker the same data in the same order, and let the lengths depend only on it",
    )


def _listed(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more files" if len(names) > 3 else "")
