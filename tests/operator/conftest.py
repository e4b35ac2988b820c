"""Fixtures that run the operator in-process against a fake API server and kubelet."""

import asyncio
import gc
import os
import warnings
from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.fake_api import FakeApi
from kubernetes_fakes.fake_cluster import Kubelet
from kubernetes_fakes.operator_cluster import Cluster

from backupsync_operator.controller import executor, garbage_collector


@pytest.fixture(autouse=True)
def _no_system_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip loading the system's CA certificates, which dominates the operator's startup time."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture
def _short_rejection_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the backoff after rejections, for tests that wait for a retry."""
    monkeypatch.setattr(executor, "MAX_BACKOFF_SECONDS", 0.3)


@pytest.fixture
def _frequent_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the garbage collection interval."""
    monkeypatch.setattr(garbage_collector, "SWEEP_SECONDS", 0.5)


@pytest.fixture(scope="session")
def run() -> Callable[..., Any]:
    """Run an async test body with a fresh cluster."""

    def runner(body: Callable[[Cluster], Any]) -> Any:
        async def main() -> Any:
            async with FakeApi() as api, Kubelet(api) as kubelet:
                return await body(Cluster(api, kubelet))

        try:
            return asyncio.run(main())
        finally:
            # A killed operator leaves connections open, which must not fail a later test.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", ResourceWarning)
                gc.collect()

    return runner
