"""Lists a project's files, without ignored files, environments, caches and files that may hold secrets."""

import errno
import os
import re
import stat
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path, PurePosixPath
from typing import Final

from pathspec import GitIgnoreSpec

from backupsync.errors import BackupSyncError
from backupsync_client.cluster.project import ProjectFile

MAX_FILES: Final = 50_000
"""A scan stops beyond this number of files and directories, since a link may lead to a whole dataset."""
_CACHES: Final = GitIgnoreSpec.from_lines([
    ".git", ".hg/", ".svn/", ".jj/", "**/.dvc/cache/", "__pycache__/", "*.pyc", ".*_cache/", ".hypothesis/",
    ".ipynb_checkpoints/", ".idea/", ".vscode/", ".DS_Store", ".backupsync*",
])  # fmt: skip
_ENVIRONMENTS: Final = (".venv", ".tox", ".nox", ".pixi", ".direnv", "node_modules", "site-packages")
_SECRETS: Final = GitIgnoreSpec.from_lines([
    "*.env", ".env.*", "!.env.example", "!.env.sample", "!.env.template", ".envrc", "[._]netrc", ".pypirc",
    ".npmrc", ".pgpass", ".s3cfg", ".boto", ".git-credentials", ".*_history", "**/.dvc/config.local",
    ".ssh/", ".aws/", ".azure/", ".kube/", ".docker/", ".gnupg/", ".huggingface/", "**/.config/gcloud/",
    "id_rsa*", "id_dsa*", "id_ecdsa*", "id_ed25519*", "*.pem", "*.key", "*.p12", "*.pfx", "*.jks", "*.ppk",
    "kubeconfig", "kubeconfig.y*ml", "*.kubeconfig", "*.tfstate", "kaggle.json", "service[-_]account*.json",
    "credentials", "*credentials.json", "credentials.y*ml", "client_secret*.json", ".secret", ".secrets",
    "secrets/", "secret.y*ml", "secrets.y*ml", "secrets.json", "secrets.toml", ".token", ".*[-_]token",
    "hf_token", "hf_token.txt", "token.json", "**/huggingface/token",
])  # fmt: skip

_IgnoreRules = tuple[tuple[Path, GitIgnoreSpec], ...]
"""The patterns that apply in a directory, each with the directory of its file; the innermost come last."""


class Omission(StrEnum):
    """Why a file is not uploaded."""

    EXCLUDED = "--exclude"
    IGNORED = ".gitignore"
    SECRET = "may hold secrets"  # noqa: S105
    ENVIRONMENT = "environment"
    CACHE = "cache"
    CYCLE = "link cycle"
    BROKEN_LINK = "broken link"
    UNREADABLE = "cannot be read"
    BAD_NAME = "name is not UTF-8"


class Scan:
    """Collects files by their path in the job's working directory. Links are followed."""

    def __init__(self, exclude: Sequence[str] = ()) -> None:
        self.files: dict[str, ProjectFile] = {}
        self.directories: list[str] = []
        self.left_out: dict[str, Omission] = {}
        self._excluded = GitIgnoreSpec.from_lines(map(_exclude_pattern, exclude))

    @property
    def overflowed(self) -> bool:
        """Whether the scan has stopped early."""
        return len(self.files) + len(self.directories) > MAX_FILES

    def excludes(self, name: str) -> bool:
        """Whether `--exclude` matches a path."""
        return self._excluded.match_file(name)

    def add_file(self, path: Path, name: str) -> None:
        """Add a file unless it is excluded or may hold secrets. It may be in .gitignore."""
        self._visit(path, name, None, ())

    def add_package(self, path: Path, name: str) -> None:
        """Add a directory, unless a rule leaves out the directory itself."""
        rules = (_inherited_rules(path.parent) or ()) + _read_rules(path.parent, ".gitignore")
        self._visit(path, name, rules, (path.parent.resolve(),))

    def add_directory(self, path: Path, name: str, *, gitignore: bool = True) -> None:
        """Add what a directory contains; `name` is "." for the working directory itself."""
        self._enter(path, name, (_inherited_rules(path) or ()) if gitignore else None, ())
        if gitignore and Omission.IGNORED in self.left_out.values():
            for tracked in _tracked_but_ignored(path):
                if os.path.isfile(path / tracked):  # noqa: PTH113 -- never raises
                    self.add_file(path / tracked, str(PurePosixPath(name, tracked)))

    def _enter(self, path: Path, name: str, rules: _IgnoreRules | None, above: tuple[Path, ...]) -> None:
        entries, above = sorted(path.iterdir()), (*above, path.resolve())
        self.directories.append(name)
        if rules is not None:
            if (path / ".git").is_file():  # the outer rules do not apply in a submodule
                rules = _repository_rules(path)
            rules += _read_rules(path, ".gitignore")
        for entry in entries:
            if not self.overflowed:
                self._visit(entry, str(PurePosixPath(name, entry.name)), rules, above)

    def _visit(self, path: Path, name: str, rules: _IgnoreRules | None, above: tuple[Path, ...]) -> None:
        slash = "/" * os.path.isdir(path)  # noqa: PTH112 -- never raises
        try:
            if reason := self.omission(path, name, slash, rules) or _obstacle(path, name, above):
                self.left_out[name + slash] = reason
            elif slash:
                self._enter(path, name, rules, above)
            else:
                self.files.setdefault(name, project_file(path, name))
        except OSError as error:
            known = {errno.ELOOP: Omission.CYCLE, errno.ENOENT: Omission.BROKEN_LINK}
            self.left_out[name + slash] = known.get(error.errno or 0, Omission.UNREADABLE)

    def omission(
        self, path: Path, name: str, slash: str, rules: _IgnoreRules | None = None
    ) -> Omission | None:
        """Return which rule leaves a path out, if any; `slash` is "/" for a directory."""
        if _CACHES.match_file(name + slash):
            return Omission.CACHE
        if self.excludes(name + slash):
            return Omission.EXCLUDED
        if slash and _is_environment(path):
            return Omission.ENVIRONMENT
        target = Path(os.path.realpath(path)).parts[-2:] if path.is_symlink() else (name,)
        if any(_SECRETS.match_file(each.lower() + slash) for each in (name, "/".join(target))):
            return Omission.SECRET
        return Omission.IGNORED if _is_ignored(path, slash, rules or ()) else None


def project_file(path: Path, name: str) -> ProjectFile:
    """Describe a file. Raises OSError if it cannot be read."""
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        # Windows has no executable bit.
        executable = file.read(2) == b"#!" if os.name == "nt" else bool(status.st_mode & stat.S_IXUSR)
    return ProjectFile(path, name, status.st_size, executable)


def absolute(path: Path) -> Path:
    """Return an absolute path without `..`, in which links keep their names."""
    return Path(os.path.abspath(path))  # noqa: PTH100


def work_tree_of(directory: Path) -> Path | None:
    """Return the top of the git work tree that contains an absolute directory and does not ignore it."""
    return None if _inherited_rules(directory) is None else _top(directory)


def _top(directory: Path) -> Path | None:
    return next((each for each in (directory, *directory.parents) if os.path.lexists(each / ".git")), None)


def _inherited_rules(directory: Path) -> _IgnoreRules | None:
    """Return the patterns from above a directory, or None if they ignore the directory itself."""
    place = _top(directory) or (Path.cwd() if directory.is_relative_to(Path.cwd()) else directory)
    rules = _repository_rules(place)
    for part in directory.relative_to(place).parts:
        rules += _read_rules(place, ".gitignore")
        place /= part
        if _is_ignored(place, "/", rules):
            return None
    return rules


def _repository_rules(top: Path) -> _IgnoreRules:
    """Return the patterns that git applies to a whole work tree: the user's own, and the clone's."""
    if not os.path.lexists(top / ".git"):
        return ()
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111 -- never raises
    own = _git(top, "config", "--path", "core.excludesFile").strip() or f"{home}/git/ignore"
    clone = _git(top, "rev-parse", "--git-path", "info/exclude").strip() or ".git/info/exclude"
    return _read_rules(top, own) + _read_rules(top, clone)


def _read_rules(directory: Path, name: str) -> _IgnoreRules:
    try:
        lines = (directory / name).read_text(encoding="utf-8-sig", errors="replace").splitlines()
    except OSError:
        return ()
    # For pathspec, `data/**` matches the directory itself, which would hide a later `!data/keep`.
    lines = [f"{line}/*" if line.endswith("/**") else line for line in lines]
    return ((directory, GitIgnoreSpec.from_lines(filter(_is_pattern, lines))),)


def _is_pattern(line: str) -> bool:
    with suppress(ValueError, re.error):
        GitIgnoreSpec.from_lines([line])
        return True
    return False


def _exclude_pattern(given: str) -> str:
    """Accept a path as a shell completes it, too."""
    pattern = given.replace(os.sep, "/")
    if not pattern.strip() or not _is_pattern(pattern):
        raise BackupSyncError(f"--exclude {given!r}: is not a .gitignore pattern, such as data/ or '*.pt'")
    if pattern.startswith(f"{Path.cwd().as_posix()}/"):
        return pattern.removeprefix(Path.cwd().as_posix())
    return pattern[1:] if pattern.startswith("./") else pattern


def _is_ignored(path: Path, slash: str, rules: _IgnoreRules) -> bool:
    """Apply the last pattern that matches the path itself. pathspec would also match its parents."""
    for directory, spec in reversed(rules):
        name = path.relative_to(directory).as_posix()
        for rule in reversed(list(spec.patterns)):
            if rule.include is None:  # a comment
                continue
            text = str(rule.pattern).removeprefix("!").rstrip("/ ")
            same_depth = "**" in text or text.lstrip("/").count("/") == name.count("/")
            if (
                (same_depth and rule.match_file(name + slash))
                if "/" in text
                else rule.match_file(path.name + slash)
            ):
                return rule.include
    return False


def _tracked_but_ignored(directory: Path) -> Iterable[str]:
    """Return the files that were added with `git add --force`, to which .gitignore does not apply."""
    listed = _git(directory, "ls-files", "-z", "--cached", "--ignored", "--exclude-standard")
    return filter(None, listed.split("\0"))


def _git(directory: Path, *arguments: str) -> str:
    """Return a command's output, or nothing if git is not installed."""
    command = ["git", *arguments]
    try:
        return os.fsdecode(subprocess.run(command, cwd=directory, capture_output=True, check=False).stdout)  # noqa: S603
    except OSError:
        return ""


def _is_environment(path: Path) -> bool:
    return path.name in _ENVIRONMENTS or any(
        os.path.lexists(path / name) for name in ("pyvenv.cfg", "conda-meta")
    )


def _obstacle(path: Path, name: str, above: tuple[Path, ...]) -> Omission | None:
    """Return why a path cannot be uploaded, given the directories that led to it. Raises OSError."""
    if name != name.encode(errors="replace").decode():
        return Omission.BAD_NAME
    mode = path.stat().st_mode
    if stat.S_ISDIR(mode):
        target = path.resolve()
        return Omission.CYCLE if any(each.is_relative_to(target) for each in above) else None
    return None if stat.S_ISREG(mode) else Omission.UNREADABLE
