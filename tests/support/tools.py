"""Locates the external programs that tests run: helm, kubectl, prometheus, promtool and openssl."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
REQUIRE = {
    "helm": "REQUIRE_HELM",
    "kubectl": "REQUIRE_HELM",
    "prometheus": "REQUIRE_PROMETHEUS",
    "promtool": "REQUIRE_PROMETHEUS",
}
"""Set in CI, where a missing tool must fail a test instead of skipping it."""
OPENSSL = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=us"


def tool(name: str) -> Path:
    """Return a program in REQUIRE; if it is missing, skip the test, or fail it if it is required."""
    found = os.environ.get(name.upper()) or shutil.which(ROOT / ".cluster/bin" / name) or shutil.which(name)
    if found is None:
        message = f"no {name}: set {name.upper()}, put it on the PATH, or build it (`make cluster`)"
        (pytest.fail if os.environ.get(REQUIRE[name]) else pytest.skip)(message)
    return Path(found)


def self_signed(place: Path) -> Path:
    """Write cert.pem and key.pem, a self-signed certificate for localhost, and return their location."""
    files = ("-addext", "subjectAltName=DNS:localhost", "-keyout", "key.pem", "-out", "cert.pem")
    subprocess.run([*OPENSSL.split(), *files], cwd=place, check=True, capture_output=True)
    return place
