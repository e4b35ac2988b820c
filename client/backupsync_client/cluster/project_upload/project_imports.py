"""Finds the local files that a program imports or that its arguments name, without running it."""

import ast
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import is_dir, is_file, is_symlink
from backupsync.spec import ProgramSpec
from backupsync_client.cluster.project_upload.project_scan import absolute


def program_code(root: Path, program: ProgramSpec) -> tuple[dict[str, Path], set[Path]]:
    """Return the files that a program imports, by path below `root`, and their packages' directories."""
    if program.script is None:
        top = (program.entrypoint or program.module or "").partition(":")[0].partition(".")[0]
        import_root = root
        sources = _with_imports(_sources_of(top, root), root)
    else:
        script = absolute(root / program.script)
        if not (is_file(script) and script.is_relative_to(root)):
            return {}, set()
        import_root = script.parent
        sources = _with_imports([script], script.parent)
        if is_symlink(script):  # Python searches the directory of its target
            target = script.resolve()
            sources = _with_imports([target], target.parent) | sources
    packages = {import_root / name.parts[0] for name in sources if is_dir(import_root / name.parts[0])}
    for package in sorted(packages):
        libraries = sorted([*package.glob("**/*.so"), *package.glob("**/*.so.[0-9]*")])
        sources |= {file.relative_to(import_root): file for file in libraries if is_file(file)}
    code = {(import_root / name).relative_to(root).as_posix(): file for name, file in sources.items()}
    return code, packages


def named_paths(argv: Sequence[str]) -> list[Path]:
    """Return the existing paths in arguments such as `a.yaml`, `--config=a.yaml`, `@a.txt` or `a,b`."""
    parts: list[str] = []
    for word in argv:
        for value in (word, word.partition("=")[2], word.removeprefix("@")):
            parts += [value, *value.split(",")]
    existing = (Path(os.path.normpath(part)) for part in parts if os.path.exists(part))  # noqa: PTH110 -- never raises
    return list(dict.fromkeys(path for path in existing if path.name))


def is_local(path: Path) -> bool:
    """Whether a path is relative and stays in the working directory."""
    return not path.anchor and ".." not in path.parts


def _with_imports(files: list[Path], root: Path) -> dict[Path, Path]:
    seen: set[str] = set()
    for file in files:  # the list grows
        for name in sorted(set(_imported_names(file)) - seen):
            seen.add(name)
            files += _sources_of(name, root)
    return {file.relative_to(root): file for file in files}


def _sources_of(name: str, root: Path) -> list[Path]:
    candidates = (root / f"{name}.py", *sorted((root / name).glob("**/*.py")))
    return [file for file in candidates if is_file(file)]


def _imported_names(file: Path) -> Iterator[str]:
    """Yield the top-level name of each absolute import in `file`; nothing if it cannot be parsed."""
    try:
        tree = ast.parse(file.read_bytes(), str(file))
    except OSError as error:
        raise BackupSyncError(f"{file}: cannot be read: {error.strerror}") from error
    except (SyntaxError, ValueError):  # the image may have a newer Python
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]
