"""Lets a real DDP job report a standstill after some seconds, instead of a minute."""

import os
from importlib.machinery import PathFinder

PATIENCE = "import backupsync.ddp.hangs\nbackupsync.ddp.hangs._patience = lambda _: 5.0\n"


def impatient_environment(directory, code=PATIENCE):
    """Return the variables with which every new Python process, such as the aggregator, first runs `code`."""
    paths = list(filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)))
    if shadowed := PathFinder.find_spec("sitecustomize", paths):  # that of the mock CUDA runtime
        code = f"import runpy\nrunpy.run_path({shadowed.origin!r})\n{code}"
    folder = directory / "startup"
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text(code)
    return {"PYTHONPATH": os.pathsep.join([str(folder), *paths])}
