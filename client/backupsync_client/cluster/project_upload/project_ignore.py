"""Reads ignore rules as gitignore(5) describes them, and asks git about the files that they let through.

The rules are also matched here, because git may be missing, and does not look behind a link to a directory.
"""

import os
import re
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from backupsync.runtime.file_status import is_file, is_symlink

_PIECE: Final = re.compile(r"(?<![^/])\*\*+/|\*+|\[[!^]?+\]?+(?:\[:\w+:\]|\\.|[^]\\])*+\]|\\?.")
"""Splits a glob into its pieces: `**/`, a run of `*`, a set in brackets, or a character with its escape."""
_CLASSES: Final = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "blank": r" \t", "cntrl": r"\0-\x1f\x7f", "digit": "0-9",
    "graph": "!-~", "lower": "a-z", "print": " -~", "punct": r"!-/:-@\[-`{-~", "space": r" \t\n\r",
    "upper": "A-Z", "xdigit": "0-9A-Fa-f",
}  # fmt: skip
_SETTING: Final = re.compile(r'(?im)^\s*(?:core\.)?(excludesfile|ignorecase)\b[ \t=]*"?(.*?)"?\s*$')
_REDIRECTS_GIT: Final = re.compile(r"GIT_(DIR|COMMON_DIR|WORK_TREE|INDEX_FILE|\w+_PATHSPECS)")

_Patterns = tuple[tuple[re.Pattern[str], bool], ...]
"""Expressions for absolute paths, and whether a match is ignored. The last matching rule decides."""


class IgnoreRules(NamedTuple):
    """The gitignore rules that apply to the entries of one directory."""

    top: Path | None
    """Where to run `git check-ignore`; None below a symbolic link, where git does not look."""
    patterns: _Patterns = ()
    ignore_case: bool = False

    def inside(self, directory: Path) -> "IgnoreRules":
        """Return these rules plus those of `directory`, which is a direct subdirectory or at first `top`."""
        top, patterns, ignore_case = self
        if os.path.lexists(directory / ".git"):
            top, repository_patterns, ignore_case = _repository_rules(directory)
            patterns = (
                repository_patterns if is_file(directory / ".git") else patterns + repository_patterns
            )  # a submodule starts anew
        elif directory != top and os.path.islink(directory):  # noqa: PTH114 -- never raises
            top = None
        return IgnoreRules(top, patterns + _patterns(directory, ".gitignore", ignore_case), ignore_case)

    def ignores(self, path: Path, slash: str) -> bool:
        """Whether the rules ignore `path`. `slash` is "/" for a directory and "" for a file."""
        name = _one_character_per_byte(path.as_posix()) + slash
        matches = (ignores for regex, ignores in reversed(self.patterns) if regex.fullmatch(name))
        last_match_ignores = next(matches, False)
        if last_match_ignores:
            return True
        # git takes a link to a directory for a file.
        return bool(slash) and is_symlink(path) and self.ignores(path, "")


def top_of(directory: Path) -> Path | None:
    """Return the top of the git work tree that contains an absolute directory; None if there is none."""
    return next(
        (ancestor for ancestor in (directory, *directory.parents) if os.path.lexists(ancestor / ".git")), None
    )


def rules_in(directory: Path, top: Path | None = None) -> IgnoreRules | None:
    """Return the rules from `top` down to an absolute directory; None if that is itself ignored."""
    place = top or top_of(directory)
    if place is None:
        place = Path.cwd() if directory.is_relative_to(Path.cwd()) else directory
    rules = IgnoreRules(place).inside(place)
    for part in directory.relative_to(place).parts:
        place /= part
        if rules.ignores(place, "/"):
            return None
        rules = rules.inside(place)
    return rules


def leads_to_ignored(link: Path, slash: str, top: Path | None) -> bool:
    """Whether a symbolic link leads to an ignored path below `top`, or else in the link's own work tree."""
    target = Path(os.path.realpath(link))
    top = top.resolve() if top else top_of(link.parent.resolve())
    if top is None or not target.parent.is_relative_to(top):
        return False
    rules = rules_in(target.parent, top)
    return rules is None or rules.ignores(target, slash)


def ignored_by_git(top: Path, paths: Iterable[Path]) -> list[Path]:
    """Return the `paths` that `git check-ignore` reports in `top`, which need not be a repository."""
    # Without `./`, git would read a leading colon as pathspec magic.
    names = {f"./{path.relative_to(top).as_posix()}": path for path in paths}
    with suppress(OSError), TemporaryDirectory() as empty:
        options = ["--git-dir=.git"]  # unlike a search, this also works in another user's repository
        if not os.path.lexists(top / ".git"):
            _git(top, "init", "--bare", "--template=", empty)
            options = [f"--git-dir={empty}", "-c", f"core.excludesFile={os.devnull}"]
        command = (*options, "--work-tree=.", "check-ignore", "--no-index", "--stdin", "-z")
        return [names[name] for name in _git(top, *command, names=names).split("\0") if name in names]
    return []


def tracked_but_ignored(directory: Path) -> Iterable[str]:
    """Return the relative paths that git tracks despite an ignore rule, as after `git add --force`."""
    listed = _git(directory, "ls-files", "-z", "--cached", "--ignored", "--exclude-standard")
    return filter(None, listed.split("\0"))


def _git(directory: Path, *arguments: str, names: Iterable[str] = ()) -> str:
    """Run git in `directory`, with `names` on stdin, and return its stdout; "" if git is not installed."""
    # A repository's configuration can name programs to run: a file monitor, or a partial clone's transport.
    command = ["git", "-c", "core.fsmonitor=", *arguments]
    env = {name: value for name, value in os.environ.items() if not _REDIRECTS_GIT.fullmatch(name)}
    env["GIT_ALLOW_PROTOCOL"] = ""
    stdin = os.fsencode("".join(f"{name}\0" for name in names))
    with suppress(OSError):
        process = subprocess.run(  # noqa: S603
            command, cwd=directory, env=env, input=stdin, capture_output=True, check=False
        )
        return os.fsdecode(process.stdout)
    return ""


def _repository_rules(top: Path) -> IgnoreRules:
    git_directory = top / (_read(top / ".git").removeprefix("gitdir:").strip() or ".git")
    git_directory /= _read(git_directory / "commondir").strip()
    home = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    files = (f"{home}/git/config", "~/.gitconfig", f"{git_directory}/config")
    text = _git(top, "--git-dir=.git", "config", "--list") or "\n".join(map(_read, files))
    settings = {key.lower(): value for key, value in _SETTING.findall(text)}
    ignore_case = settings.get("ignorecase", "no").lower() not in ("false", "no", "off", "0")
    global_ignore_file = os.path.expanduser(settings.get("excludesfile", f"{home}/git/ignore"))  # noqa: PTH111 -- never raises
    patterns = _patterns(top, global_ignore_file, ignore_case) + _patterns(
        top, git_directory / "info/exclude", ignore_case
    )
    return IgnoreRules(top, patterns, ignore_case)


def _patterns(directory: Path, file: str | Path, ignore_case: bool) -> _Patterns:
    """Compile a gitignore file. A directory's rule does not match its contents, which callers skip."""
    patterns = []
    base = re.escape(_one_character_per_byte(directory.as_posix().rstrip("/")))
    flags = re.ASCII | re.DOTALL
    if ignore_case:
        flags |= re.IGNORECASE
    for text in re.split(r"\r?\n", _one_character_per_byte(_read(directory / file))):
        line = re.sub(r"(\\.)| +$", r"\1", text)  # removes trailing spaces that are not escaped
        glob = line.removeprefix("!").removesuffix("/")
        if not glob or line.startswith("#"):
            continue
        # A pattern with a slash is relative to `directory`, and any other matches at every depth.
        glob = re.sub(r"/\*\*+$", "/**/*", glob) if "/" in glob else f"**/{glob}"
        pieces = _PIECE.findall(glob.removeprefix("/"))
        body = "".join(map(_translate, pieces))
        ending = "/" if line.endswith("/") else "/?"  # a final slash selects only directories
        regex = re.compile(f"{base}/{body}(?<!/){ending}", flags)
        patterns.append((regex, not line.startswith("!")))
    return tuple(patterns)


def _translate(piece: str) -> str:
    """Translate one `_PIECE` into a regular expression. A malformed piece matches nothing."""
    if piece.startswith("*"):
        return "(?:.*/)?" if piece.endswith("/") else "[^/]*"
    if piece == "?":
        return "[^/]"
    if piece in ("[", "\\"):
        return "(?!)"
    if not piece.startswith("["):
        return re.escape(piece[-1])
    return _translate_brackets(piece)


def _translate_brackets(piece: str) -> str:
    negation = "^" if piece[1] in "!^" else ""
    inside = piece[2:-1] if negation else piece[1:-1]
    members = ""
    for class_name, low, high in re.findall(r"\[:(\w+):\]|\\?(.)(?:-\\?(.))?", inside):
        if class_name:
            members += _CLASSES.get(class_name, "/")
        else:
            members += f"{re.escape(low)}-{re.escape(max(low, high))}"
    return f"(?!/)[{negation}{members}]"


def _read(file: str | Path) -> str:
    with suppress(OSError, RuntimeError, ValueError):
        return os.fsdecode(Path(file).expanduser().read_bytes().removeprefix(b"\xef\xbb\xbf"))
    return ""


def _one_character_per_byte(text: str) -> str:
    """Re-encode `text` as a string with one character per byte, because git's wildcards match bytes."""
    return os.fsencode(text).decode("latin-1")
