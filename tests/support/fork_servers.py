"""The fork servers that the tests of one pytest process share, so that each library is imported only once.

The local backend starts its processes from multiprocessing's fork server, and so does `forked_python`.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import forkserver

import pytest

from backupsync.protocol.launch_config import hash_seed
from backupsync_client.local.forkserver import start_forkserver

TORCH = ("torch._dynamo", "sklearn.datasets", "backupsync_client.cli.app")
"""Besides torch and the roles: what torch's optimizers import, the examples' data, and the command line."""
FRAMEWORKS = (
    *TORCH,
    "accelerate",
    "lightning.pytorch",
    "peft",
    "timm",
    "torchvision",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.trainer",
)
"""These get a second server, so that the other tests also show that a job works without them."""
_SERVER = forkserver._forkserver
_frameworks_state = vars(forkserver.ForkServer())


@pytest.fixture(scope="module")
def fork_server(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fork this module's processes from a warm server, with FRAMEWORKS if the module is marked `frameworks`.

    The server starts before any test changes the environment, and later modules use it again.
    """
    if request.node.get_closest_marker("frameworks"):
        with _frameworks_server():
            _ensure_running(FRAMEWORKS)
            yield
    else:
        _ensure_running(TORCH)
        yield


@contextmanager
def _frameworks_server() -> Iterator[None]:
    """Let multiprocessing, which knows only one fork server, use the second one while the first waits."""
    first_state = dict(vars(_SERVER))
    vars(_SERVER).update(_frameworks_state)
    try:
        yield
    finally:
        _frameworks_state.update(vars(_SERVER))
        vars(_SERVER).update(first_state)


def _ensure_running(modules: tuple[str, ...]) -> None:
    """Start a server with these modules, in place of one that a test has started without them."""
    if _SERVER._forkserver_pid is not None and not set(modules) <= set(_SERVER._preload_modules):
        os.kill(_SERVER._forkserver_pid, signal.SIGKILL)
        _SERVER._stop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")  # TRL would report each Trainer to the Hub
        start_forkserver(hash_seed(), also=modules)
