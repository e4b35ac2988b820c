"""Settings for all tests: Hypothesis profiles, no deadlines, and the folders whose extras are missing."""

import gc
import logging
import os
import random
import sys
from collections.abc import Generator
from importlib.util import find_spec

import pytest
from fork_servers import fork_server  # noqa: F401 -- a fixture for every folder
from hypothesis import Phase, settings

# No deadlines: a busy machine would fail them. Every run draws the same examples, so a change is not blamed
# for an older bug. `make explore` draws new examples, and more of them.
settings.register_profile("fixed", parent=settings(), deadline=None, derandomize=True)
settings.register_profile("explore", parent=settings(), deadline=None, derandomize=False, max_examples=500)
# `make mutate` needs to know only whether a test fails, and shrinking a failure can take minutes.
settings.register_profile(
    "mutate", parent=settings.get_profile("fixed"), phases=[Phase.explicit, Phase.generate]
)
settings.load_profile("fixed")

# Mirrors of Hugging Face recommend a timeout of years, which overflows in httpcore2 2.19. A day is as good.
if etag_seconds := os.environ.get("HF_HUB_ETAG_TIMEOUT"):
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(min(int(etag_seconds), 86_400))

# The lowest dependency versions are tested without the Kubernetes client, which needs newer ones.
EXTRAS = {
    "operator": "kopf",
    "backupsync/planner/lifecycle/test_planner_node_failures.py": "kopf",
    "backupsync/planner/lifecycle/test_planner_quota.py": "kopf",
    "stores": "moto",
    "fakes": "aiohttp",
    "client/cluster": "kubernetes",
    "dashboards": "grafana_foundation_sdk",
}
MISSING = [folder for folder, module in EXTRAS.items() if find_spec(module) is None]
collect_ignore = MISSING


class LogsOnlyDuringTests:
    """pytest captures nothing between the phases of a test, when a fixture's threads may still be logging."""

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_call(self) -> Generator[None, None, None]:
        logging.disable(logging.NOTSET)
        try:
            return (yield)
        finally:
            logging.disable(logging.CRITICAL)

    pytest_runtest_setup = pytest_runtest_call
    pytest_runtest_teardown = pytest_runtest_call


def pytest_configure(config: pytest.Config) -> None:
    """Ignore the warnings that only some rows of the version matrix get."""
    config.addinivalue_line("filterwarnings", "ignore:Guards may run slower on Python 3.13.0")
    # Python 3.15 warns of the extension in `kernels`, and of every script that `runpy.run_path` has run.
    config.addinivalue_line("filterwarnings", "ignore:type builtins.* has multiple Py_tp_repr")
    config.addinivalue_line("filterwarnings", "ignore:Module globals is missing a __spec__.loader")
    # Old versions of Hypothesis cannot see the references that `gc.freeze()` hides.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")
    config.pluginmanager.register(LogsOnlyDuringTests())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude imported objects from garbage collection: they are permanent and slow to scan.

    Also keep the rewritten test modules under PYTHONDONTWRITEBYTECODE, as every suite collects all of them.
    """
    dont_write_bytecode = sys.dont_write_bytecode
    sys.dont_write_bytecode = False
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()
        sys.dont_write_bytecode = dont_write_bytecode


def pytest_unconfigure() -> None:
    """Let Python free the frozen objects when it exits. Triton's bindings would report each as a leak."""
    gc.unfreeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give each test and its fixtures the same random numbers, whatever ran before."""
    if settings().derandomize:
        random.seed(0)
        torch = sys.modules.get("torch")
        if torch and item.get_closest_marker("gpu"):
            torch.manual_seed(0)
        elif torch:
            torch.default_generator.manual_seed(0)  # seeding every kind of device takes milliseconds


def pytest_report_header() -> list[str]:
    """Report the tests that are not collected, so that they are not taken as passed."""
    return [f"left out, as its extra is not installed: tests/{folder}" for folder in MISSING]
