"""Detects a script that trains without calling `join()`, so that every worker trains alone.

A warm-up or pre-training phase looks the same and is allowed. The script is therefore rejected only if none
of its code could call `join()`. Otherwise the job shows a warning until a worker joins.
"""

import ast
import functools
import importlib.util
import re
import sys
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.runtime.patches import Patch
from backupsync.runtime.program_digests import is_user_file
from backupsync_worker.connection.warning_sender import NOTE_SENDER

_CALLS_OF_A_LOOP: Final = 3
"""So many calls of `backward()` and `step()` are training. Initializing lazy modules takes two."""
_WARM_UP_SECONDS: Final = 2.0
"""How long such a script still has to call `join()` before the job warns. It may only be warming up."""
_DYNAMIC_IMPORT: Final = re.compile(rb"importlib|__import__|runpy|\bexec\(|hydra|pickle")
USE_DDP_MODE: Final = (
    "to run a torchrun script unchanged, use DDP mode: set spec.program.ddp: true, or pass the script to "
    "`backupsync run` instead of a manifest"
)
_REMEDY: Final = (
    "move the training loop into `with join() as session:` and call session.attach(model) and "
    "session.push(loss)"
)


class MissingJoinCheck:
    """Detects a script that trains without joining the job, by counting its backward passes and steps."""

    def __init__(self) -> None:
        self._calls = 0
        self._script = Path()
        self._refusal = ""
        self._timer: threading.Timer | None = None
        """It is created only when needed, as Python 3.13.0 cannot start a thread from before a fork."""
        self._hook: RemovableHandle | None = None
        self._backward: Any = None
        self._patch = ExitStack()

    def watch(self, script: Path) -> None:
        """Warn if the script trains before it joins, or raise ProgramError if none of its code could join."""
        original = torch.autograd.backward
        self._script = script

        @functools.wraps(original)
        def backward(*arguments: Any, **keywords: Any) -> None:
            original(*arguments, **keywords)
            self._count()

        self._backward = backward
        self._patch = Patch.MISSING_JOIN.replace(torch.autograd, "backward", backward)
        self._hook = Patch.MISSING_JOIN.add_hook(register_optimizer_step_post_hook, self._count)

    def stop(self) -> None:
        """End the check for training before joining, and remove its hooks from torch."""
        if self._timer is not None:
            self._timer.cancel()
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        if torch.autograd.backward is self._backward:  # otherwise a library has wrapped it since
            self._patch.close()

    def _count(self, *_: object) -> None:
        if self._hook is None:
            return
        if self._refusal:
            raise ProgramError(self._refusal)
        self._calls += 1
        if self._calls == _CALLS_OF_A_LOOP:
            self._timer = threading.Timer(_WARM_UP_SECONDS, self._check)
            self._timer.daemon = True
            self._timer.start()

    def _check(self) -> None:
        fact = (
            "the script runs backward() or optimizer.step() before it has joined the job, so each worker "
            "trains alone"
        )
        remedy = f"unless this is a warm-up, stop the job and {_REMEDY}; {USE_DDP_MODE}"
        NOTE_SENDER.send(reasons.TRAINS_WITHOUT_JOINING, fact, remedy, until_joined=True)
        if not may_join(self._script):
            self._refusal = (
                f"spec.program.script: {self._script.name} trains but has never joined the job, and neither "
                f"it nor anything that it imports mentions backupsync; {_REMEDY}; {USE_DDP_MODE}"
            )


def may_join(script: Path) -> bool:
    """Return whether `script` could call `join()`: its code mentions backupsync, or cannot be inspected."""
    loaded = {name.partition(".")[0] for name in list(sys.modules)}
    names = [name for name in loaded if "backupsync" not in name and not name.startswith("__")]
    files = [script]
    seen = set(sys.stdlib_module_names)
    try:
        while files or names:
            if not files:
                name = names.pop()
                if name not in seen:
                    seen.add(name)
                    files = _sources_of(name)
                continue
            file = files.pop()
            source = file.read_bytes()
            is_own_file = file.is_relative_to(script.parent) and is_user_file(file)
            if b"backupsync" in source or (is_own_file and _DYNAMIC_IMPORT.search(source)):
                return True
            if is_own_file:
                names += _imports_in(source)
    except (ImportError, OSError, SyntaxError, ValueError):
        return True
    return False


def _sources_of(name: str) -> list[Path]:
    module = sys.modules.get(name)
    spec = getattr(module, "__spec__", None) if name in sys.modules else importlib.util.find_spec(name)
    if spec is None and name not in sys.modules:
        raise ImportError(name)
    if spec is not None and spec.submodule_search_locations:
        return [file for folder in spec.submodule_search_locations for file in Path(folder).rglob("*.py")]
    origin = str(spec.origin) if spec is not None and spec.has_location else ""
    return [Path(origin)] if origin.endswith(".py") else []


def _imports_in(source: bytes) -> list[str]:
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.append(node.module)
    return [name.partition(".")[0] for name in names]


MISSING_JOIN_CHECK: Final = MissingJoinCheck()
