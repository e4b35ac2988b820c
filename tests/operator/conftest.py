"""The whole operator in this process, against a small API server and a kubelet of ours."""

import asyncio
import gc
import os
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from fake_api import FakeApi
from fake_cluster import Kubelet
from operator_cluster import Cluster

from backupsync_operator import app, hands


@pytest.fixture(autouse=True)
def _no_authorities(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each client would read the machine's certificates, which is most of what an operator's start costs."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that wait until what was refused is tried again, and do not ask how often."""
    monkeypatch.setattr(hands, "LONGEST_REJECTION_SECONDS", 0.3)


@pytest.fixture
def _frequent_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that wait for the next sweep."""
    monkeypatch.setattr(app, "Sweep", partial(app.Sweep, sweep_seconds=0.5))


@pytest.fixture(scope="session")
def run() -> Callable[..., Any]:
    """Run an async test body with a fresh cluster."""

    def runner(body: Callable[[Cluster], Any]) -> Any:
        async def whole() -> Any:
            async with FakeApi() as api, Kubelet(api) as kubelet:
                return await body(Cluster(api, kubelet))

        try:
            return asyncio.run(whole())
        finally:
            # A killed operator closes nothing: what it leaves open must not be held against a later test.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", ResourceWarning)
                gc.collect()

    return runner
