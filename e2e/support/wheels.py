"""Packages that pods can install without a public index."""

import io
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response

CONSTRAINTS = Path(__file__).parents[2] / "constraints.txt"
IMAGE_PYTHON = "3.13"
"""That of Debian's release in `images/bases.py`."""


def install_transformers(directory: Path) -> None:
    """Put the Trainer's packages on a volume, as pods reach no index. torch comes from the image."""
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", f"--target={directory}"]
    pip += [f"--constraint={CONSTRAINTS}", f"--python-version={IMAGE_PYTHON}", "--only-binary=:all:"]
    subprocess.run([*pip, "transformers", "psutil"], check=True)
    subprocess.run([*pip, "--no-deps", "accelerate"], check=True)
    subprocess.run(["chmod", "-R", "a+w", str(directory)], check=True)  # so that they are compiled only once


def wheel_of(name: str, source: str) -> bytes:
    """Return a wheel with one module, which depends on torch as most of a user's requirements do."""
    files = {
        f"{name}.py": source,
        f"{name}-1.0.dist-info/METADATA": (
            f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\nRequires-Dist: torch\n"
        ),
        f"{name}-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{name}-1.0.dist-info/RECORD": "",
    }
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)
    return content.getvalue()


@contextmanager
def private_index(host: str, passwords: Mapping[str, str]) -> Iterator[str]:
    """Serve an empty module for each name in `passwords` to those who know its password; yield HOST:PORT.

    Its page is /simple/NAME/, and its wheel /simple/NAME/NAME-1.0-py3-none-any.whl.
    """

    def respond(request: Request) -> Response:
        name, _, file = request.path.removeprefix("/simple/").partition("/")
        if name not in passwords:
            return Response(status=404)
        if request.authorization is None or request.authorization.password != passwords[name]:
            return Response(status=403)
        if file:
            return Response(wheel_of(name, ""), mimetype="application/octet-stream")
        wheel = f"{name}-1.0-py3-none-any.whl"
        return Response(f'<!DOCTYPE html><a href="{wheel}">{wheel}</a>', mimetype="text/html")

    def answer(environ: dict[str, Any], start: Any) -> Any:
        return respond(Request(environ, populate_request=False))(environ, start)

    server = make_server(host, 0, answer, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield f"{host}:{server.port}"
    finally:
        server.shutdown()
