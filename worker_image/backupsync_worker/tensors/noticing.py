"""What the program itself writes to parameters: noticed without a copy of them.

torch counts how often a tensor was written, except through `.data`. So after every mini-batch the counts are
added up, and a glance is cast at the values. All values are compared with what was loaded when either is not
as expected; after the 1st, 2nd, 4th, 8th mini-batch and so on they are in any case.
"""

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from torch import Tensor

from backupsync.wire.parts import Parts
from backupsync.wire.schema import Section, Slot
from backupsync_worker.tensors.device import Bytes
from backupsync_worker.tensors.glancing import Glance
from backupsync_worker.tensors.sections import is_as_in, tensor_in

_COUNT: Final = attrgetter("_version")
_UNKNOWN: Final = -1


class Written(NamedTuple):
    """A parameter that the program has written."""

    name: str
    before: Tensor
    """What was loaded, on the CPU."""


class _Watched(NamedTuple):
    """Tensors of one section, as they were when they were last looked at."""

    slots: Sequence[Slot]
    tensors: Sequence[Tensor]
    source: Parts[Bytes]
    writes: int


class WatchedParameters:
    """Parameters that nobody but the optimizer is known to change."""

    def __init__(self) -> None:
        self._watched: dict[Section, _Watched] = {}
        self._glances: dict[Section, Glance] = {}
        self._batches = 0

    @property
    def thorough(self) -> bool:
        """Whether everything is looked at in this mini-batch: the 1st, 2nd, 4th, 8th and so on."""
        return not self._batches & (self._batches + 1)

    def load(
        self, section: Section, slots: Sequence[Slot], tensors: Sequence[Tensor], source: Parts[Bytes]
    ) -> None:
        """Take note that `tensors` have just been loaded from `source`, which stays so until `settle`."""
        self._watched[section] = _Watched(slots, tensors, source, sum(map(_COUNT, tensors)))
        self._glances[section].remember()

    def arrange(self, section: Section, quiet: Mapping[str, Tensor]) -> None:
        """Of what is loaded with `section`, watch these tensors alone from now on."""
        self._glances[section] = Glance(quiet)
        if (watched := self._watched.get(section)) is not None:
            slots = [slot for slot in watched.slots if slot.entry.name in quiet]
            tensors = [quiet[slot.entry.name] for slot in slots]
            self._watched[section] = _Watched(slots, tensors, watched.source, _UNKNOWN)

    def settle(self) -> list[Written]:
        """Return what the program has written since it was loaded; the end of a mini-batch."""
        found = [
            written
            for section in list(self._watched)
            for written in self._look(section, thorough=self.thorough)
        ]
        self._watched.pop("moving", None)  # its memory may be used again
        self._batches += 1
        return found

    def written_before_thawing(self) -> list[Written]:
        """Return which frozen ones were written, by every value: those that thaw are watched no more."""
        return self._look("frozen", thorough=True) if "frozen" in self._watched else []

    def remember(self, section: Section) -> None:
        """Let `written_since` begin with the values of now."""
        self._glances[section].remember()

    def written_since(self, section: Section) -> list[str]:
        """Return which of the watched tensors look different since `settle`."""
        glance = self._glances[section]
        return glance.of_other_values() if section == "moving" else glance.changed()

    def _look(self, section: Section, *, thorough: bool) -> list[Written]:
        slots, tensors, source, before = self._watched[section]
        writes = sum(map(_COUNT, tensors))
        if writes == before and not thorough and not self._glances[section].changed():
            return []
        self._watched[section] = _Watched(slots, tensors, source, writes)
        self._glances[section].remember()
        return [
            Written(slot.entry.name, tensor_in(source, slot))
            for slot, tensor in zip(slots, tensors, strict=True)
            if not is_as_in(source, slot, tensor)
        ]
