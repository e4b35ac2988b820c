"""Base images made from Debian packages, for a machine that reaches a package mirror but no registry.

Debian's torch is built for the CPU: 1.1 GB with everything it needs, against 5 GB of CUDA wheels.
"""

import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from images.tool import Tool, ToolError

RELEASE: Final = "trixie"
PYTHON: Final = f"localhost/backupsync-base-python:{RELEASE}"
TORCH: Final = f"localhost/backupsync-base-torch:{RELEASE}-2"
"""A base is built only if its tag is missing, so raise the number when its contents change."""
_PACKAGES: Final = {
    PYTHON: ("essential", "python3,ca-certificates"),
    TORCH: ("minbase", "python3,python3-pip,python3-setuptools,python3-venv,python3-torch,ca-certificates"),
}
_LEFT_OUT: Final = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/locale/*")
"""Not needed at run time. Headers and static libraries stay, because `torch.compile` uses them."""
_DOCKERFILE: Final = """\
FROM scratch
ADD base.tar /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
CMD ["python3"]
"""


def can_build() -> bool:
    """Whether base images can be built on this machine."""
    return shutil.which("mmdebstrap") is not None


def make(tool: Tool, base: str) -> None:
    """Build the PYTHON or TORCH base unless it exists. Raises ToolError."""
    if tool.has(base):
        return
    variant, packages = _PACKAGES[base]
    with tempfile.TemporaryDirectory() as place:
        context = Path(place)
        command = ["mmdebstrap", "--quiet", f"--variant={variant}", f"--include={packages}"]
        command += [f"--dpkgopt=path-exclude={pattern}" for pattern in _LEFT_OUT]
        command += ["--dpkgopt=force-unsafe-io"]  # no fsync for each file
        command += [RELEASE, str(context / "base.tar")]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ToolError(f"mmdebstrap could not build {base}: {done.stderr.strip()}")
        (context / "Dockerfile").write_text(_DOCKERFILE, encoding="utf-8")
        tool.build(context / "Dockerfile", context, base, {})
