"""The runner behind `make e2e`: it starts a cluster, builds the images, installs the chart and runs pytest.

Results go to out/e2e/. If KUBECONFIG and REGISTRY are set, that cluster is used instead: its current context
must equal E2E_CONTEXT, and the images must be in that registry under TAG. KEEP=1 leaves everything running.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from pytest import ExitCode

from cluster import Cluster, ClusterError, tools
from cluster.images import PROMETHEUS
from cluster.stopwatch import Stopwatch
from support.selection import SIDE_BY_SIDE
from support.shards import SHARDS, shard_index

ROOT = Path(__file__).resolve().parents[1]
E2E = ROOT / "e2e"
OUT = Path(os.environ.get("E2E_OUT") or ROOT / "out" / "e2e")
IMAGES = ("operator", "worker", "aggregator")
PYTEST = (sys.executable, "-m", "pytest", "-c", str(E2E / "pytest.ini"), f"--rootdir={E2E}")
CONTROLLER_TESTS = {"jobset": "test_observed_jobs.py", "kueue": "test_kueue.py"}
NAMESPACE, RELEASE = "backupsync-system", "backupsync"


class RunError(Exception):
    """The run cannot continue. The message gives the reason and the fix."""


def main() -> int:
    """Run the tests and return the exit code."""
    arguments = _pytest_arguments(_options())
    clock = Stopwatch()
    signal.signal(signal.SIGTERM, _interrupted)
    shutil.rmtree(OUT, ignore_errors=True)
    OUT.mkdir(parents=True)
    os.environ["E2E_OUT"] = str(OUT)
    try:
        with _foreign() if _is_foreign() else _own(clock, _binaries(arguments)):
            with clock.part("chart"):
                _install()
            return _run_tests(arguments, clock)
    except (RunError, ClusterError, subprocess.CalledProcessError) as error:
        print(f"e2e: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("e2e: interrupted", file=sys.stderr)
        return 130
    finally:
        print(f"Duration of each phase (phases overlap):\n{clock.table()}")
        (OUT / "parts.txt").write_text(clock.table() + "\n")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--full", action="store_true", help="run every test")
    parser.add_argument("--shard", metavar="NUMBER", help="also run this shard of the tests marked full")
    parser.add_argument("--minutes", help="ignored: a shard has a fixed size")
    parser.add_argument("pytest", nargs="*", help="arguments for pytest, after --")
    return parser.parse_args()


def _interrupted(_: int, __: FrameType | None) -> None:
    raise KeyboardInterrupt


# ---- the cluster


@contextmanager
def _own(clock: Stopwatch, binaries: Sequence[str]) -> Iterator[None]:
    """Start the project's own cluster with the images, and restore its previous state afterwards."""
    for name in ("KUBECONFIG", "REGISTRY"):
        if os.environ.pop(name, None):
            print(
                f"{name} is ignored unless KUBECONFIG and REGISTRY are both set; using the project's own "
                "cluster"
            )
    cluster = Cluster.here()
    found = cluster.is_running()
    try:
        with clock.part("packages"):
            tools.install_packages()
        with clock.part("binaries and image builds"), ThreadPoolExecutor() as pool:
            installing = pool.submit(tools.install, cluster.settings, binaries)
            subprocess.run(["make", "images"], cwd=ROOT, check=True)
            installing.result()
        cluster.up(clock=clock, images=[f"localhost/backupsync-{image}:{_tag()}" for image in IMAGES])
        os.environ |= {
            "KUBECONFIG": str(cluster.settings.kubeconfig),
            "PATH": f"{cluster.settings.bin}:{os.environ['PATH']}",
            "E2E_CLUSTER": str(cluster.settings.home),
        }
        yield
    finally:
        if cluster.settings.log.exists():
            shutil.copytree(cluster.settings.log, OUT / "cluster", dirs_exist_ok=True)
        if os.environ.get("KEEP") or found:
            print(f"The cluster is still running: export KUBECONFIG={cluster.settings.kubeconfig}")
        else:
            with clock.part("down"):
                cluster.down()


def _binaries(arguments: Sequence[str]) -> Sequence[str]:
    """Return the binaries to prepare while the images build, including the controllers that tests need."""
    command = [*PYTEST, *arguments, "--collect-only"]
    listed = subprocess.run(command, cwd=E2E, capture_output=True, text=True, check=False)
    controllers = [binary for binary, tests in CONTROLLER_TESTS.items() if tests in listed.stdout]
    return (*tools.REQUIRED, *controllers)


def _is_foreign() -> bool:
    return bool(os.environ.get("KUBECONFIG") and os.environ.get("REGISTRY"))


@contextmanager
def _foreign() -> Iterator[None]:
    """Use an external cluster if E2E_CONTEXT names it, and remove everything but the CRD afterwards."""
    context = _output("kubectl", "config", "current-context")
    allowed = os.environ.get("E2E_CONTEXT", "")
    if context != allowed:
        raise RunError(
            f"the current context of {os.environ['KUBECONFIG']} is {context!r}, but E2E_CONTEXT is "
            f"{allowed!r}; these tests install a chart and delete pods, so set E2E_CONTEXT={context} to "
            "allow that"
        )
    os.environ["E2E_CLUSTER"] = ""
    try:
        yield
    finally:
        if not os.environ.get("KEEP"):
            uninstall = ("uninstall", RELEASE, "--namespace", NAMESPACE, "--ignore-not-found", "--wait")
            subprocess.run(["helm", *uninstall], check=False)
            subprocess.run(["kubectl", "delete", "namespace", "-l", "backupsync.dev/e2e=true"], check=False)


def _tag() -> str:
    output = os.environ.get("TAG")
    return output or _output(sys.executable, "-c", "import backupsync; print(backupsync.__version__)")


def _output(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True, cwd=ROOT).stdout.strip()


# ---- the chart and the tests


def _values() -> list[str]:
    """Return the chart's `--set` values: the images, and short progress and scrape intervals."""
    registry = (os.environ.get("REGISTRY") if _is_foreign() else None) or "localhost"
    # On a reused cluster the new image has the same tag, so force the operator to restart.
    values = ["operator.progressSeconds=3", f"podAnnotations.run=by-process-{os.getpid()}"]
    for image, place in zip(IMAGES, ("image", "worker.image", "aggregator.image"), strict=True):
        values += [f"{place}.repository={registry}/backupsync-{image}", f"{place}.tag={_tag()}"]
    values += [f"prometheus.{value}" for value in ("bundled=true", "scrapeInterval=1s", "intervalSeconds=1")]
    if not _is_foreign():
        repository, _, tag = PROMETHEUS.rpartition(":")
        values += [f"prometheus.image.repository={repository}", f"prometheus.image.tag={tag}"]
    return values


def _install() -> None:
    """Install the chart as a user does."""
    os.environ["E2E_VALUES"] = json.dumps(_values())
    command = ["helm", "upgrade", "--install", RELEASE, str(ROOT / "charts" / "backupsync")]
    command += ["--namespace", NAMESPACE, "--create-namespace", "--wait", "--timeout", "180s"]
    for value in _values():
        command += ["--set", value]
    try:
        subprocess.run(command, check=True)
    except subprocess.CalledProcessError as error:
        for words in (
            ("get", "pods,events", "-o", "wide"),
            ("describe", "pods"),
            ("logs", "-l", f"app.kubernetes.io/instance={RELEASE}"),
        ):
            subprocess.run(["kubectl", "--namespace", NAMESPACE, *words], check=False)
        raise RunError("the chart failed to install; see the output above") from error


def _pytest_arguments(options: argparse.Namespace) -> list[str]:
    return ["--tb=short", "--durations=0", "-v", *_tier(options), *options.pytest]


def _run_tests(arguments: Sequence[str], clock: Stopwatch) -> int:
    """Run the tests that need only their namespace side by side, and then the others one at a time."""
    parts = {"namespaced": [f"--numprocesses={SIDE_BY_SIDE}", "--dist=worksteal"], "exclusive": []}
    exit_codes = set()
    for part, options in parts.items():
        with clock.part(f"{part} tests"):
            report = f"--junitxml={OUT / f'junit-{part}.xml'}"
            exit_codes.add(_pytest([*PYTEST, f"--only={part}", report, *options, *arguments]))
    # Arguments such as `-k` may select the tests of only one part.
    exit_codes.discard(ExitCode.NO_TESTS_COLLECTED)
    return max(exit_codes, key=abs, default=ExitCode.NO_TESTS_COLLECTED)  # a signal gives a negative code


def _pytest(command: Sequence[str]) -> int:
    """Run the tests. The first Ctrl-C lets pytest clean up."""
    with subprocess.Popen(command, cwd=E2E) as running:
        try:
            return running.wait()
        except KeyboardInterrupt:
            running.send_signal(signal.SIGINT)
            running.wait()
            raise


def _tier(options: argparse.Namespace) -> Sequence[str]:
    if options.full:
        return ()
    if options.shard:
        print(f"Running the default tests and shard {shard_index(options.shard)} of {SHARDS}", flush=True)
        return (f"--shard={options.shard}",)
    return ("-m", "not full")


if __name__ == "__main__":
    sys.exit(main())
