"""Lists a project's files, without ignored files, environments, caches and files that may hold secrets."""

import errno
import os
import re
import stat
from collections.abc import Collection, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from pathspec import GitIgnoreSpec

from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import is_dir, is_symlink
from backupsync_client.cluster.project_upload.project_ignore import (
    IgnoreRules,
    ignored_by_git,
    leads_to_ignored,
    rules_in,
    top_of,
    tracked_but_ignored,
)
from backupsync_client.cluster.secret_values import has_password

MAX_FILES: Final = 50_000
"""The most files and directories that one scan collects, since a link may lead to a whole dataset."""
REMEDIES: Final = (
    "leave files out with --exclude PATTERN or .gitignore, put data on a volume and pass --mount "
    "CLAIM:/PATH:ro, or build a custom image"
)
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
_PACKAGE_LISTS: Final = GitIgnoreSpec.from_lines([
    "*requirements*.txt", "*requirements*.in", "*constraints*.txt", "**/requirements/*.txt", "pip.conf",
    "pip.ini", "pipfile", "pyproject.toml", "uv.toml", "*.lock", "environment*.y*ml",
])  # fmt: skip
_PIP_LINE: Final = re.compile(r"(?m)^[ \t]*(?:--?[a-z]|git\+|[\w.,\[\]-]+ *@ *[a-z+]+://).*")
"""A line that shows a text file of any name to be a requirements file, as one that `-r` names may be."""
_SECRET_OBJECT: Final = re.compile(r"(?m)^kind: *Secret\s*$")
_SEARCHED_BYTES: Final = 4 * 1024 * 1024
"""How much of a file is searched for passwords. No manifest is larger, and a file of data may be huge."""
MAX_PROJECT_BYTES: Final = 256 * 1024 * 1024
"""The largest total size of the files that `submit` uploads for a job, before compression."""


class ProjectFile(NamedTuple):
    """A file to upload. A symbolic link is uploaded as a copy of its target."""

    source: Path
    path: str
    """The file's relative path in the job's working directory, with forward slashes."""
    size: int
    executable: bool


class Project(NamedTuple):
    """The files and empty directories that `submit` uploads as a job's working directory."""

    files: tuple[ProjectFile, ...]
    empty_directories: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    omissions: tuple[str, ...] = ()
    """Those of the notes that name files which the filter has left out, such as git-ignored ones."""

    @property
    def size(self) -> int:
        """The total size of the files, in bytes."""
        return sum(file.size for file in self.files)


class Omission(StrEnum):
    """Why a file is not uploaded."""

    EXCLUDED = "--exclude"
    IGNORED = ".gitignore"
    SECRET = "may hold secrets"  # noqa: S105
    PASSWORD = "contains a password"  # noqa: S105
    ENVIRONMENT = "environment"
    CACHE = "cache"
    CYCLE = "link cycle"
    BROKEN_LINK = "broken link"
    UNREADABLE = "cannot be read"
    BAD_NAME = "name is not UTF-8"


class Scan:
    """Walks local directories, following links, to collect the files that `submit` uploads.

    A `path` is local, and a `name` is relative to the job's working directory, as are the keys of `files` and
    `left_out`. `slash` is "/" for a directory. Adding more than `MAX_FILES` raises BackupSyncError.
    """

    def __init__(self, exclude: Sequence[str] = (), job_files: Collection[str] = ()) -> None:
        """`job_files` are the names of the manifest and the requirements files, which may have passwords."""
        self._job_files = job_files
        self.files: dict[str, ProjectFile] = {}
        self.directories: list[str] = []
        self.left_out: dict[str, Omission] = {}
        self._excluded = GitIgnoreSpec.from_lines(map(_exclude_pattern, exclude))
        self._secret_names = _SECRETS
        self._unconfirmed: dict[Path, dict[Path, str]] = {}
        """The paths and names that `git check-ignore` has yet to check, by the directory to run it in."""

    def add_file(self, path: Path, name: str) -> None:
        """Add a file even if .gitignore lists it. Every other reason to leave it out still applies."""
        for directory, parent in zip(path.parents, PurePosixPath(name).parents[:-1], strict=False):
            if _is_environment(directory):
                self.left_out[f"{parent}/"] = Omission.ENVIRONMENT
                return
        self._visit(path, name, None, ())

    def add_package(self, path: Path, name: str) -> None:
        """Add a package's directory to the upload as `name`, unless it is itself ignored or excluded."""
        first = len(self.directories)
        self._visit(path, name, _own_rules(path.parent), (path.parent.resolve(),))
        self._ask_git()
        self._add_tracked(path, name, self.directories[first + 1 :])

    def add_directory(self, path: Path, name: str) -> None:
        """Add the contents of a directory to the upload, below the relative path `name` ("." for the top)."""
        first = len(self.directories)
        self._enter(path, name, _own_rules(path), ())
        self._ask_git()
        self._add_tracked(path, name, self.directories[first + 1 :])

    def include(self, path: Path, name: str) -> None:
        """Add what `--include` names: any file, or a directory with the files that git ignores.

        Files in the directory that may hold secrets are added only if its own name says the same.
        """
        if not is_dir(path):
            self.files[name] = project_file(path, name)
            return
        if _SECRETS.match_file(f"{name.lower()}/"):
            self._secret_names = GitIgnoreSpec.from_lines([])
        self._enter(path, name, None, ())
        self._secret_names = _SECRETS

    def _add_tracked(self, path: Path, name: str, subdirectories: Sequence[str]) -> None:
        """Add the files that git tracks despite .gitignore, in `path` and in nested repositories."""
        if Omission.IGNORED not in self.left_out.values():
            return
        inner = (path / PurePosixPath(subdirectory).relative_to(name) for subdirectory in subdirectories)
        repositories = [directory for directory in inner if os.path.lexists(directory / ".git")]
        for tree in (path, *repositories):
            for tracked in tracked_but_ignored(tree):
                file = tree / tracked
                if os.path.isfile(file):  # noqa: PTH113 -- never raises
                    self.add_file(file, PurePosixPath(name, *file.relative_to(path).parts).as_posix())

    def _ask_git(self) -> None:
        while self._unconfirmed:
            top, names = self._unconfirmed.popitem()
            for path in ignored_by_git(top, names):
                del self.files[names[path]]
                self.left_out[names[path]] = Omission.IGNORED

    def _enter(self, path: Path, name: str, rules: IgnoreRules | None, above: tuple[Path, ...]) -> None:
        entries = sorted(path.iterdir())
        above = (*above, path.resolve())
        self.directories.append(name)
        for entry in entries:
            self._visit(entry, str(PurePosixPath(name, entry.name)), rules, above)

    def _visit(self, path: Path, name: str, rules: IgnoreRules | None, above: tuple[Path, ...]) -> None:
        slash = "/" if os.path.isdir(path) else ""  # noqa: PTH112 -- never raises
        try:
            if reason := self.omission(path, name, slash, rules) or _obstacle(path, name, above):
                self.left_out[name + slash] = reason
            elif slash:
                self._enter(path, name, rules and rules.inside(path), above)
            elif self._contains_password(path):
                self.left_out[name] = Omission.PASSWORD
            elif name not in self.files:
                self.files[name] = project_file(path, name)
                if rules and rules.top:
                    self._unconfirmed.setdefault(rules.top, {})[path] = name
        except OSError as error:
            by_errno = {errno.ELOOP: Omission.CYCLE, errno.ENOENT: Omission.BROKEN_LINK}
            self.left_out[name + slash] = by_errno.get(error.errno or 0, Omission.UNREADABLE)
        if len(self.files) + len(self.directories) > MAX_FILES:
            raise BackupSyncError(
                f"the project is too large: it exceeds the limit of {MAX_FILES:,} files and directories at "
                f"{name!r}; {REMEDIES}"
            )

    def _contains_password(self, path: Path) -> bool:
        """Whether a file is the manifest or a list of packages, and has a password. Raises OSError."""
        short_name = f"{path.parent.name}/{path.name}".lower()
        is_known = path.name in self._job_files or _PACKAGE_LISTS.match_file(short_name)
        if not is_known and path.suffix not in (".txt", ".in", ".pip"):
            return False
        with path.open("rb") as file:
            data = file.read(_SEARCHED_BYTES)
        text = data.replace(b"\0", b"").decode("ascii", "ignore")  # which also reads UTF-16
        text = re.sub(r"\\\r?\n", "", text)
        if is_known:
            return has_password(text) or _SECRET_OBJECT.search(text) is not None
        return any(map(has_password, _PIP_LINE.findall(text)))

    def omission(
        self, path: Path, name: str, slash: str, rules: IgnoreRules | None = None
    ) -> Omission | None:
        """Return why a path is left out of the upload, or None if it is not."""
        if _CACHES.match_file(name + slash):
            return Omission.CACHE
        is_link = is_symlink(path)
        names = (name, _name_of_target(path, name)) if is_link else (name,)
        if any(self._excluded.match_file(each + slash) for each in names if not each.startswith("../")):
            return Omission.EXCLUDED
        if slash and _is_environment(path):
            return Omission.ENVIRONMENT
        if any(self._secret_names.match_file(each.lower() + slash) for each in names):
            return Omission.SECRET
        if rules and (rules.ignores(path, slash) or (is_link and leads_to_ignored(path, slash, rules.top))):
            return Omission.IGNORED
        return None


def _name_of_target(link: Path, name: str) -> str:
    """Return the path of a link's target from the top of the upload, in which the link is called `name`."""
    top = link.joinpath(*[os.pardir] * len(PurePosixPath(name).parts))
    target = Path(os.path.realpath(link))
    with suppress(ValueError):  # on Windows, it may be on another drive
        target = Path(os.path.relpath(target, absolute(top).resolve()))
    return target.as_posix()


def project_file(path: Path, name: str) -> ProjectFile:
    """Return the upload entry for the local file `path`, named `name`. Raises OSError if it is unreadable."""
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        # Windows has no executable bit.
        executable = file.read(2) == b"#!" if os.name == "nt" else bool(status.st_mode & stat.S_IXUSR)
    return ProjectFile(path, name, status.st_size, executable)


def absolute(path: Path) -> Path:
    """Return an absolute path without `..`, in which links keep their names."""
    return Path(os.path.abspath(path))  # noqa: PTH100


def work_tree_of(directory: Path) -> Path | None:
    """Return the top of the git work tree that contains a directory and does not ignore it, if any."""
    return top_of(directory) if rules_in(directory) else None


def _own_rules(directory: Path) -> IgnoreRules:
    """Return the rules for a directory's entries; only its own if it is itself ignored."""
    return rules_in(directory) or IgnoreRules(directory).inside(directory)


def _is_pattern(line: str) -> bool:
    with suppress(ValueError, re.error):
        GitIgnoreSpec.from_lines([line])
        return True
    return False


def _exclude_pattern(given: str) -> str:
    """Convert an `--exclude` to a gitignore pattern, also from shell completion such as `./data`."""
    pattern = given.replace(os.sep, "/")
    if not pattern.strip() or not _is_pattern(pattern):
        raise BackupSyncError(f"--exclude {given!r}: is not a .gitignore pattern, such as data/ or '*.pt'")
    if pattern.startswith(f"{Path.cwd().as_posix()}/"):
        return pattern.removeprefix(Path.cwd().as_posix())
    return pattern[1:] if pattern.startswith("./") else pattern


def _is_environment(path: Path) -> bool:
    return path.name in _ENVIRONMENTS or any(
        os.path.lexists(path / name) for name in ("pyvenv.cfg", "conda-meta")
    )


def _obstacle(path: Path, name: str, above: tuple[Path, ...]) -> Omission | None:
    """Return why a path cannot be uploaded, if at all; `above` has its resolved ancestors in the scan."""
    if name != name.encode(errors="replace").decode():
        return Omission.BAD_NAME
    mode = path.stat().st_mode
    if stat.S_ISDIR(mode):
        target = path.resolve()
        return Omission.CYCLE if any(ancestor.is_relative_to(target) for ancestor in above) else None
    return None if stat.S_ISREG(mode) else Omission.UNREADABLE
