"""Packages that pods can install without an index."""

import io
import zipfile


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
