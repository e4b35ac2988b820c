"""`make test-all`: runs the tests on every supported Python, the lowest dependencies and the newest torch.

Each row gets its own virtual environment (.venv-3.12, .venv-lowest, ...) of some 5 GB, which is kept unless
--remove is given. Prints a table, and exits with 1 if any row failed or its Python is missing.
One row: `make test-all ROWS=lowest`; part of the suite: `make test-all ARGS="-x
tests/backupsync/protocol/wire"` or `ARGS=--suite=gpu`.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FULL = ".[test,cluster,operator,dashboards,models]"
SIDE_BY_SIDE = ("-n", "logical", "--maxprocesses", "4", "--dist", "loadfile")
"""Tests of one file share expensive fixtures."""
ROWS = (
    ("3.11", "3.11", "constraints.txt", FULL),
    ("3.12", "3.12", "constraints.txt", FULL),
    ("3.13", "3.13", "constraints.txt", FULL),
    ("3.14", "3.14", "constraints.txt", FULL),
    ("3.15", "3.15", "constraints.txt", FULL),
    # Without the extras whose client needs newer versions; tests/conftest.py omits their tests.
    ("lowest", "3.11", "constraints-lowest.txt", ".[test]"),
    ("frameworks", "3.11", "constraints-lowest.txt", ".[test,transformers,lightning]"),
    ("newest", "3.15", "constraints.txt", ".[dev]"),
    # Up to torch 2.14, "nccl" is another backend. The mock cannot run torch 2.6, which uses CUDA 12.
    ("older-nccl", "3.11", "constraints.txt", ".[dev]"),
)
OTHER_TORCH = {
    "newest": ("torch", "torchvision"),
    "older-nccl": ("torch==2.13.0", "torchvision==0.28.0"),
}
"""What a row installs in place of the pinned versions. Without a version, it gets the newest release."""
ALSO_GPU_SUITE = {"newest"}
ONLY_GPU_SUITE = {"older-nccl"}
FOLDERS = {
    "frameworks": [
        "tests/parity/test_finetune_example.py",
        "tests/client/local/test_sigterm_recipes.py",
        "tests/worker/ddp/test_balance_recipes.py",
    ]
}
"""The rows that run only some tests."""


def interpreter(version: str) -> str | None:
    """Find a Python of `version` (such as 3.12): this one, on PATH, or among pyenv's."""
    candidates = [sys.executable, shutil.which(f"python{version}"), shutil.which("python3")]
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")) / "versions"
    candidates += [str(path / "bin" / "python") for path in sorted(pyenv.glob(f"{version}.*"))]
    probe = "import sys, venv, ensurepip; print('%d.%d' % sys.version_info[:2])"
    for candidate in filter(None, candidates):
        answer = subprocess.run([candidate, "-c", probe], capture_output=True, text=True, check=False)
        if answer.stdout.strip() == version:
            return candidate
    return None


def version_options(row: str, constraints: str, venv: Path) -> list[str]:
    """Return the arguments of pip that select a row's versions."""
    if row not in OTHER_TORCH:
        return ["--constraint", constraints]
    lines = (ROOT / constraints).read_text().splitlines(keepends=True)
    venv.mkdir(exist_ok=True)
    others = venv / constraints
    replaced = {requirement.partition("==")[0] for requirement in OTHER_TORCH[row]}
    others.write_text("".join(line for line in lines if line.partition("==")[0] not in replaced))
    return ["--constraint", str(others), "--upgrade", *OTHER_TORCH[row]]


def pytest_commands(row: str, python: str, arguments: list[str]) -> dict[str, list[str]]:
    """Return the commands that run a row's tests, by the name of their step.

    The GPU suite has a command of its own, because it may need the mock. It includes its parity cases.
    """
    pytest = [python, "-m", "pytest", "-q", *SIDE_BY_SIDE]
    on_gpus = [python, "tests/mock_cuda/run.py", "--unless-real"]
    without_gpu = {"the tests": [*pytest, "-m", "not parity", *FOLDERS.get(row, ()), *arguments]}
    with_gpu = {"the GPU tests": [*on_gpus, *pytest, "tests/gpu", *arguments]}
    if row in ONLY_GPU_SUITE or "--suite=gpu" in arguments:
        return with_gpu
    if row in ALSO_GPU_SUITE and not arguments:
        return without_gpu | with_gpu
    return without_gpu


def run_row(row: str, version: str, versions: list[str], what: str, venv: Path, arguments: list[str]) -> str:
    """Create the row's environment, run the suite in it, and return the result."""
    python = interpreter(version)
    if python is None:
        return f"no Python {version} with venv here: put python{version} on PATH, or pyenv install {version}"
    inside = str(venv / "bin" / "python")
    install = ["install", "--quiet", "--disable-pip-version-check", *versions]
    steps = {
        "making the environment": [python, "-m", "venv", str(venv)],
        "installing": [inside, "-m", "pip", *install, "--editable", what],
        "importing torch": [inside, "-c", "import torch; print(torch.__version__)"],
        **pytest_commands(row, inside, arguments),
    }
    for step, command in steps.items():
        print(f"-- {venv.name}: {step}", flush=True)
        code = subprocess.run(command, cwd=ROOT, check=False).returncode
        if code:
            return f"failed: {step} (exit {code})"
    return "passed"


def main() -> int:
    """Run every row, or those named on the command line."""
    parser = argparse.ArgumentParser(description="Run the tests on every supported set of versions.")
    parser.add_argument("rows", nargs="*", help="rows to run: " + ", ".join(name for name, *_ in ROWS))
    parser.add_argument("--remove", action="store_true", help="delete a row's environment once it has passed")
    parser.add_argument("--args", default="", help="arguments for pytest, in one string")
    options = parser.parse_args()
    if unknown := set(options.rows) - {name for name, *_ in ROWS}:
        parser.error(f"no row {', '.join(sorted(unknown))}: there are {', '.join(name for name, *_ in ROWS)}")
    results = {}
    for name, version, constraints, what in ROWS:
        if options.rows and name not in options.rows:
            continue
        began, venv = time.monotonic(), ROOT / f".venv-{name}"
        versions = version_options(name, constraints, venv)
        result = run_row(name, version, versions, what, venv, options.args.split())
        if options.remove and result == "passed":
            shutil.rmtree(venv)
        results[name] = f"{result} ({time.monotonic() - began:.0f} s)"
    print("\n".join(f"{name:>10}  {result}" for name, result in results.items()))
    return 0 if all(result.startswith("passed") for result in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
