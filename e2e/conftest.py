"""Fixtures for the end-to-end tests (API client, operator, a namespace per test), and the rules for skips.

`e2e/run.py` selects the cluster through the environment: KUBECONFIG; E2E_CLUSTER (non-empty for the project's
own cluster); E2E_VALUES (the chart's `--set` values); E2E_OUT.
"""

import json
import os
import signal
import time
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from support.api import Api
from support.cli import Cli
from support.cpu_throttling import Throttler
from support.diagnostics import collect
from support.fault_injection import FaultInjector
from support.namespace import Namespace, NodeLabel, name_for
from support.operator import NAMESPACE, Operator
from support.s3 import S3Server, moto_server
from support.warning_events import unexpected
from testplan.results import LEFT_OUT

ROOT = Path(__file__).parents[1]
OUT = Path(os.environ.get("E2E_OUT") or ROOT / "out" / "e2e")
OWN = "needs_own_cluster"


def pytest_configure() -> None:
    """Let Ctrl-C reach the commands that tests start."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        # A shell starts background jobs with SIGINT ignored, and their children would inherit that.
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip the tests that an external cluster cannot run."""
    if not os.environ.get("E2E_CLUSTER"):
        for item in items:
            if item.get_closest_marker(OWN):
                item.add_marker(pytest.mark.skip(reason="needs the project's own cluster"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None, None, None]:
    """Fail a test if a job in its namespace has an unexpected Warning event, before any fixture cleans up."""
    yield
    if isinstance(ns := item.funcargs.get("ns"), Namespace):
        allowed = {reason for marker in item.iter_markers("allow_warnings") for reason in marker.args}
        if found := unexpected(ns.api.list("event", ns.name), allowed):
            pytest.fail("\n".join(["warnings that no allow_warnings marker lists:", *found]), pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Save the report of a failure. On the project's own cluster, a skipped fault test is one."""
    report = yield
    is_skipped = report.skipped and LEFT_OUT not in item.user_properties
    if is_skipped and os.environ.get("E2E_CLUSTER") and item.get_closest_marker(OWN):
        report.outcome = "failed"
        report.longrepr = f"this test must not be skipped on the project's own cluster: {report.longrepr}"
    if report.failed:
        item.stash[_failed] = True
        folder = OUT / item.name
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{report.when}.txt").write_text(report.longreprtext)
    return report


_failed = pytest.StashKey[bool]()


@pytest.fixture(scope="session")
def api() -> Iterator[Api]:
    """The cluster's API client."""
    if not os.environ.get("KUBECONFIG"):
        pytest.exit("KUBECONFIG is not set; `make e2e` starts a cluster and sets it", returncode=2)
    with Api(Path(os.environ["KUBECONFIG"])) as api:
        yield api


@pytest.fixture(scope="session")
def installed(api: Api) -> Operator:
    """The operator that `run.py` installed."""
    values = json.loads(os.environ.get("E2E_VALUES") or "[]")
    operator = Operator(api, values)
    operator.wait_until_ready()
    return operator


@pytest.fixture(scope="session")
def own_cluster(api: Api, installed: Operator) -> FaultInjector | None:
    """The project's own cluster, or None on an external one."""
    return FaultInjector(api, installed) if os.environ.get("E2E_CLUSTER") else None


@pytest.fixture
def ready_operator(installed: Operator) -> Operator:
    """The operator with a ready leader, restored after whatever earlier tests did to it."""
    installed.wait_until_ready()
    installed.clear_suspicions()  # they would change where this test's pods run
    return installed


@pytest.fixture
def operator(ready_operator: Operator) -> Operator:
    """The operator, which the test may restart or reinstall. Such a test runs alone."""
    return ready_operator


@pytest.fixture
def faults(own_cluster: FaultInjector | None) -> Iterator[FaultInjector]:
    """Fault injection for nodes and processes. The test runs alone, and its faults are undone afterwards."""
    assert own_cluster is not None, "mark the test needs_own_cluster"
    yield own_cluster
    own_cluster.repair_all()


@pytest.fixture
def throttler(faults: FaultInjector) -> Iterator[Throttler]:
    """CPU throttling of containers, which is lifted after the test."""
    throttler = Throttler(faults)
    yield throttler
    throttler.lift()


@pytest.fixture
def ns(
    ready_operator: Operator, own_cluster: FaultInjector | None, request: pytest.FixtureRequest
) -> Iterator[Namespace]:
    """A namespace for this test."""
    disk = own_cluster.disk if own_cluster else None
    api = ready_operator.api
    ns = Namespace(api, f"{name_for(request.node.name)}-{int(time.time()) % 10000}", disk).make()
    yield ns
    if request.node.stash.get(_failed, False):
        collect(api, [ns.name, NAMESPACE], OUT / request.node.name)
    ns.clean()


@pytest.fixture
def cli(ns: Namespace, tmp_path: Path) -> Iterator[Cli]:
    """The command line, in an empty directory."""
    commands = Cli(ns, tmp_path)
    yield commands
    commands.close()


@pytest.fixture
def store(ns: Namespace, own_cluster: FaultInjector | None) -> Iterator[S3Server]:
    """An S3 server that pods reach, with its credentials in the Secret `store`."""
    assert own_cluster is not None, "mark the test needs_own_cluster"
    with moto_server(own_cluster.address) as server:
        literals = (f"--from-literal={name}={value}" for name, value in server.environment.items())
        ns.api.kubectl("--namespace", ns.name, "create", "secret", "generic", "store", *literals)
        yield server


@pytest.fixture
def node_label(ns: Namespace) -> Iterator[NodeLabel]:
    """A test-specific label on every node."""
    labels = NodeLabel(ns.api, f"e2e.backupsync.dev/{ns.name}"[:80])
    yield labels
    labels.set(None)
