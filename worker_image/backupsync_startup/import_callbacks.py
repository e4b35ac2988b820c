"""Calls functions once a library has been imported. It loads when Python starts, so it uses only `sys`."""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

_callbacks: "dict[str, list[Callable[[ModuleType], None]]]" = {}


class _CallingFinder:
    """Runs a module's `after_import` callbacks once it is executed, and leaves finding it to the others."""

    def find_spec(
        self, name: str, path: "Sequence[str] | None" = None, target: "ModuleType | None" = None
    ) -> "ModuleSpec | None":
        if name not in _callbacks:
            return None
        later_finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (
            finder.find_spec(name, path, target) for finder in later_finders if hasattr(finder, "find_spec")
        )
        spec = next(filter(None, specs), None)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call(module: "ModuleType") -> None:
            execute(module)
            if module.__name__ == name:  # one loader may serve several modules
                for callback in tuple(_callbacks[name]):  # one that they add is called at once
                    callback(module)

        setattr(spec.loader, "exec_module", execute_and_call)  # noqa: B010
        return spec


def after_import(name: str, callback: "Callable[[ModuleType], None]") -> None:
    """Call `callback` with the module `name`: now if it has been imported, and otherwise once it is."""
    if not _callbacks:
        sys.meta_path.append(_CallingFinder())
    # A finder that was put first since the last call might not ask the others.
    sys.meta_path.sort(key=lambda finder: not isinstance(finder, _CallingFinder))
    if callback not in _callbacks.setdefault(name, []):
        _callbacks[name].append(callback)
    if name in sys.modules:
        callback(sys.modules[name])
