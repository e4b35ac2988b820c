"""Shortens and parses the crash output of `faulthandler`.

It prints every thread's stack, followed by a long list of extension modules. The kubelet keeps only the end
of a log, so the list would push out the stack. `faulthandler` cannot disable the list, but it omits the
modules in `sys.stdlib_module_names`.
"""

import faulthandler
import re
import sys
from collections.abc import Iterable, Iterator
from typing import Final, Self

from backupsync.runtime.patches import Patch

HANG_PREFIX: Final = "it is stuck in "
"""Prefix of the last line that a hung worker prints."""
FATAL_PREFIX: Final = "Fatal Python error: "
_MODULES: Final = re.compile(r"\n*^(?:Extension modules: )?\S+(?:, \S+)* \(total: \d+\)$", re.MULTILINE)
"""Matches the list of extension modules after a crash, even if its start was cut off."""
_C_STACK: Final = re.compile(r"\n*^Current thread's C stack trace.*(?:\n  .*)*", re.MULTILINE)
"""Matches the C stack that Python 3.14 adds, unless `enable_crash_reports` was the last to configure it."""
_FRAME: Final = re.compile(r'^ +File "(?P<file>.+)", line (?P<line>\d+) in (?P<function>.+)$', re.MULTILINE)
_CURRENT: Final = "Current thread "


class _Names(frozenset[str]):
    """A set with hidden members, which C code sees but `in`, `for` and `len` do not."""

    _visible: frozenset[str]

    @classmethod
    def of(cls, visible: Iterable[str], hidden: Iterable[str]) -> Self:
        members = list(visible)  # iterate, because copying the set would include its hidden members
        names = cls([*members, *hidden])
        names._visible = frozenset(members)
        return names

    def __contains__(self, name: object) -> bool:
        return name in self._visible

    def __iter__(self) -> Iterator[str]:
        return iter(self._visible)

    def __len__(self) -> int:
        return len(self._visible)


def enable_crash_reports(descriptor: int = 2, *, all_threads: bool = True) -> None:
    """Write the Python stack after a crash, without the C stack, which would push it out of the log."""
    if sys.version_info >= (3, 14):
        faulthandler.enable(descriptor, all_threads, c_stack=False)
    else:
        faulthandler.enable(descriptor, all_threads)


def list_no_modules() -> None:
    """Keep `faulthandler` from listing the currently loaded extension modules after a crash."""
    Patch.CRASH_OUTPUT.replace(sys, "stdlib_module_names", _Names.of(sys.stdlib_module_names, sys.modules))


def strip_native_details(text: str) -> str:
    """Remove the C stack and the list of extension modules from the end of a crash report."""
    return _C_STACK.sub("", _MODULES.sub("", text))


def parse_frames(text: str) -> list[tuple[str, int, str]]:
    """Parse a `faulthandler` stack into (file, line, function) frames, innermost last."""
    return [(file, int(line), function) for file, line, function in reversed(_FRAME.findall(text))]


def summarize_crash(text: str) -> str:
    """Shorten `faulthandler`'s crash report to the error and its location. Other text is unchanged."""
    if not text.startswith(FATAL_PREFIX):
        return text
    current_thread = max(text.find(_CURRENT), 0)
    frame = _FRAME.search(text, current_thread) or _FRAME.search(text)
    first_line = text.partition("\n")[0]
    if frame is None:
        return first_line
    return f"{first_line}, in {frame['function']} ({frame['file']}, line {frame['line']})"
