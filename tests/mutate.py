"""Changes the source in random small ways for a limited time, and lists the changes that no test notices.

Cosmic Ray makes the mutants, in a copy of the checkout. Each one gets only the fast tests that execute its
line, from the folder of tests that mirrors its package.
"""

import argparse
import difflib
import multiprocessing
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pytest
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator
from coverage import CoverageData

ROOT = Path(__file__).resolve().parent.parent
IMPORT_ROOTS = (".", "aggregator_image", "client", "operator", "worker_image")
DECISION_LOGIC = (
    "aggregator_image/backupsync_aggregator/round",
    "backupsync/analysis/balancing.py",
    "backupsync/ddp",
    "backupsync/planner/lifecycle",
    "backupsync/planner/stragglers",
    "backupsync/analysis/waiting",
)
OPERATORS = (
    "NumberReplacer",
    "ReplaceAndWithOr",
    "ReplaceOrWithAnd",
    "ReplaceUnaryOperator_Delete_Not",
    "ReplaceBreakWithContinue",
    "ReplaceContinueWithBreak",
    *(f"ReplaceBinaryOperator_{pair}" for pair in ("Add_Sub", "Sub_Add", "Mul_Div", "Div_Mul")),
    *(f"ReplaceComparisonOperator_{pair}" for pair in ("Lt_GtE", "LtE_Gt", "Gt_LtE", "GtE_Lt")),
    *(f"ReplaceComparisonOperator_{pair}" for pair in ("Eq_NotEq", "NotEq_Eq")),
)
"""One mutant for each operator in the source. Cosmic Ray has up to eleven, most of which only crash."""
PYTEST_OPTIONS = (
    "-q",
    "--suite=fast",
    "--fast-seconds=6",
    "--hypothesis-profile=mutate",
    "-p",
    "no:cacheprovider",
)
PRELOADED = ["hypothesis", "msgspec", "pydantic", "pytest", "torch"]
"""Imported once, so that the process for each mutant starts quickly."""
TIMEOUT_FACTOR = 2
"""A mutant hangs if its tests take this many times as long as all the tests took without it."""
TEST_SECONDS = 10
"""The limit for one test of a mutant. PYTEST_OPTIONS leaves out those that take more than six seconds."""
SIGNATURES = ("parameters", "lambdef")
"""The syntax nodes in which `*` and `/` are no arithmetic."""


class Mutant(NamedTuple):
    """One change, as Cosmic Ray identifies it."""

    path: Path
    line: int
    operator: str
    occurrence: int


def mirrored_tests(source: Path) -> Path:
    """Return the test file or the nearest folder of tests that mirrors a source file or package."""
    parts = source.with_suffix("").parts
    if parts[0] != "backupsync":
        parts = (parts[1].removeprefix("backupsync_"), *parts[2:])
    mirror = Path("tests", *parts)
    if len(parts) <= 3 and (ROOT / mirror.parent / f"test_{mirror.name}.py").exists():
        return mirror.parent / f"test_{mirror.name}.py"
    return next(folder for folder in (mirror, *mirror.parents) if (ROOT / folder).is_dir())


def mutants_of(path: Path, source: str) -> list[Mutant]:
    """Return every mutant of a file."""
    nodes = list(ast_nodes(get_ast(source)))
    mutants = []
    for name in OPERATORS:
        operator = get_operator(f"core/{name}")()
        places = [node for node in nodes for _ in operator.mutation_positions(node)]
        for occurrence, node in enumerate(places):
            if node.parent.type not in SIGNATURES:
                mutants.append(Mutant(path, node.start_pos[0], name, occurrence))
    return mutants


def mutated(source: str, mutant: Mutant) -> str:
    """Return the source with the mutant's change."""
    return mutate_code(source, get_operator(f"core/{mutant.operator}")(), mutant.occurrence)


class Selection:
    """A pytest plugin that keeps only the given tests."""

    def __init__(self, tests: set[str]) -> None:
        self.tests = tests

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid in self.tests]


def run_tests(checkout: Path, tests: set[str]) -> None:
    """Run tests on a checkout until one fails, and exit with pytest's code."""
    os.chdir(checkout)
    sys.path[:0] = [str(checkout / folder) for folder in IMPORT_ROOTS]
    sys.dont_write_bytecode = True  # two mutants can have the same size and time
    for stream in (sys.stdout, sys.stderr):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    files = sorted({test.partition("::")[0] for test in tests})
    options = [*PYTEST_OPTIONS, "-x", "--tb=no", "--assert=plain", "-Wignore::pytest.PytestWarning"]
    options.append(f"--timeout={TEST_SECONDS}")
    os._exit(pytest.main([*options, *files], plugins=[Selection(tests)]))


class Checkout:
    """A copy of the repository, in which mutants are tested."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.coverage = CoverageData(str(directory / ".coverage"))
        self.timeout_seconds = 0.0
        self.processes = multiprocessing.get_context("forkserver")
        self.processes.set_forkserver_preload(PRELOADED)
        listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
        for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
            if (ROOT / name).is_file():
                (directory / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / name, directory / name)

    def record_coverage(self, sources: list[Path], tests: list[Path]) -> None:
        """Run the tests without a mutant, and note which of them execute each line."""
        folders = {source.parent if source.suffix else source for source in sources}
        command = [sys.executable, "-m", "pytest", *PYTEST_OPTIONS, "--cov-context=test", "--cov-report="]
        command += [f"--cov={folder}" for folder in folders]
        import_path = os.pathsep.join(str(self.directory / folder) for folder in IMPORT_ROOTS)
        environment = os.environ | {"PYTHONPATH": import_path, "PYTHONDONTWRITEBYTECODE": ""}
        started = time.monotonic()
        if subprocess.run([*command, *tests], cwd=self.directory, env=environment, check=False).returncode:
            sys.exit("mutate: the tests fail without any mutant; fix them first")
        self.timeout_seconds = TIMEOUT_FACTOR * (time.monotonic() - started)
        self.coverage.read()

    def tests_of(self, mutant: Mutant) -> set[str]:
        """Return the tests that execute a mutant's line, or all tests if the line runs on import."""
        by_line = self.coverage.contexts_by_lineno(str(self.directory / mutant.path))
        contexts = by_line.get(mutant.line, ())
        runs_on_import = "" in contexts
        if runs_on_import:
            contexts = self.coverage.measured_contexts()
        return {context.rpartition("|")[0] for context in contexts if context}

    def test(self, mutant: Mutant) -> str:
        """Return "killed", "timed out", "survived" or "not covered"."""
        tests = self.tests_of(mutant)
        if not tests:
            return "not covered"
        file = self.directory / mutant.path
        original = file.rename(file.with_suffix(".original"))
        file.write_text(mutated(original.read_text(), mutant))
        process = self.processes.Process(target=run_tests, args=(self.directory, tests), daemon=True)
        process.start()
        process.join(self.timeout_seconds)
        exit_code = process.exitcode
        process.kill()
        original.replace(file)
        if exit_code is None:
            return "timed out"
        return "survived" if exit_code == 0 else "killed"

    def difference(self, mutant: Mutant) -> str:
        """Return a mutant's line before and after the change."""
        source = (self.directory / mutant.path).read_text()
        lines = difflib.unified_diff(source.splitlines(), mutated(source, mutant).splitlines(), n=0)
        return "\n".join(f"  {line[0]} {line[1:].strip()}" for line in list(lines)[3:])


def main() -> None:
    """Test mutants until the time is up or none is left."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("where", nargs="*", type=Path, help="source files or packages (the decision logic)")
    parser.add_argument("--minutes", type=float, default=10.0, help="how long to test mutants (10)")
    parser.add_argument("--tests", nargs="+", type=Path, help="the tests (those that mirror the source)")
    parser.add_argument("--seed", type=int, help="repeats the order of an earlier run")
    options = parser.parse_args()
    sources = options.where or [Path(source) for source in DECISION_LOGIC]
    for source in sources:
        if source.is_absolute() or not (ROOT / source).exists():
            parser.error(
                f"{source} is not a path in the repository; give one such as backupsync/analysis/waiting"
            )
    seed = random.randrange(10_000) if options.seed is None else options.seed

    with tempfile.TemporaryDirectory() as directory:
        checkout = Checkout(Path(directory).resolve())
        checkout.record_coverage(sources, options.tests or sorted(set(map(mirrored_tests, sources))))
        mutants = []
        for source in sources:
            for file in [ROOT / source] if source.suffix else sorted((ROOT / source).rglob("*.py")):
                path = file.relative_to(ROOT)
                mutants += mutants_of(path, (checkout.directory / path).read_text())
        random.Random(seed).shuffle(mutants)

        results = Counter()
        deadline = time.monotonic() + 60 * options.minutes
        for mutant in mutants:
            if time.monotonic() > deadline:
                break
            result = checkout.test(mutant)
            results[result] += 1
            if result in ("survived", "not covered"):
                print(f"{mutant.path}:{mutant.line}: {result}\n{checkout.difference(mutant)}", flush=True)
    counts = ", ".join(f"{count} {result}" for result, count in results.most_common())
    print(f"{results.total()} of {len(mutants)} mutants with --seed={seed}: {counts}")


if __name__ == "__main__":
    main()
