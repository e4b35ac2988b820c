"""Prometheus' own checker of rules."""

from pathlib import Path

import pytest
from tools import tool


@pytest.fixture(scope="session")
def promtool() -> Path:
    return tool("promtool")
