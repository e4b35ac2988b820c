"""Orders tests by how likely a change is to break them. The order does not depend on the machine."""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import PurePosixPath

from testplan import paths
from testplan.groups import Group


@dataclass(frozen=True)
class ChangedFolder:
    """The changed files of one folder, and the test files that they affect."""

    changed_files: set[str]
    test_files: set[str]


@dataclass(frozen=True)
class Change:
    """The test files that a change has edited, and the other folders that it has touched."""

    test_files: set[str]
    folders: Mapping[str, ChangedFolder]

    @classmethod
    def of(cls, changed_files: Iterable[str], test_files: Sequence[str]) -> "Change":
        """Sort changed files into those of the repository's `test_files`, and the folders of the others."""
        changed = set(changed_files)
        folders: dict[str, ChangedFolder] = {}
        for path in sorted(changed):
            if not paths.is_test_file(path):
                folder = folders.setdefault(paths.folder_of(path), ChangedFolder(set(), set()))
                folder.changed_files.add(path)
                folder.test_files.update(paths.affected_files(path, test_files))
        return cls(changed.intersection(test_files), folders)

    @property
    def files_without_tests(self) -> list[str]:
        """The changed files in folders that affect no test."""
        untested = [folder for folder in self.folders.values() if not folder.test_files]
        return sorted(file for folder in untested for file in folder.changed_files)

    @property
    def affected_files(self) -> set[str]:
        """All test files that the change affects."""
        return self.test_files.union(*(folder.test_files for folder in self.folders.values()))


def rank_affected(groups: Sequence[Group], change: Change) -> list[Group]:
    """Return the tests of the changed test files, and then those of the changed folders, in turn."""
    edited = _files_in_turn(groups, change.test_files)
    by_folder = [_tests_of_folder(groups, folder) for folder in change.folders.values()]
    return list(dict.fromkeys([*edited, *_in_turn(by_folder)]))


def shuffled(groups: Iterable[Group], commit: str) -> list[Group]:
    """Return the tests in an order that follows from a commit's hash."""
    return sorted(groups, key=lambda group: hashlib.sha256(f"{commit} {group.tests[0]}".encode()).digest())


def _tests_of_folder(groups: Sequence[Group], folder: ChangedFolder) -> list[Group]:
    """Order a folder's tests. Files whose name shares a word with that of a changed file come first."""
    changed_words = {word for file in folder.changed_files for word in _words_in_name(file)}
    similar = {file for file in folder.test_files if changed_words & _words_in_name(file)}
    return _files_in_turn(groups, similar) + _files_in_turn(groups, folder.test_files - similar)


def _words_in_name(file: str) -> set[str]:
    name = PurePosixPath(file).stem.removeprefix("test_")
    return {word.removesuffix("s") for word in re.findall("[a-z0-9]+", name)}


def _files_in_turn(groups: Sequence[Group], files: set[str]) -> list[Group]:
    """Take the files in turn, and begin each with its shortest tests.

    Every file gets one test before any gets its second, because most tests of a file find the same faults.
    """
    by_file = defaultdict(list)
    for group in sorted(groups, key=lambda group: (group.seconds / len(group.tests), group.tests)):
        if group.file in files:
            by_file[group.file].append(group)
    firsts = [queue[0] for queue in by_file.values()]
    return list(dict.fromkeys([*firsts, *_in_turn(by_file.values())]))


def _in_turn(queues: Iterable[Sequence[Group]]) -> list[Group]:
    """Merge queues so that each gets equal time, in the order in which their tests would end side by side."""
    ends: list[tuple[float, Group]] = []
    for queue in queues:
        ends += zip(accumulate(group.added_seconds for group in queue), queue, strict=True)
    return [group for _, group in sorted(ends, key=lambda pair: pair[0])]
