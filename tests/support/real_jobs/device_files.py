"""Stand-ins for device files, and a thread that has no more rights to them than the user of a pod."""

import ctypes
import os
from concurrent.futures import ThreadPoolExecutor

_CAPABILITY_VERSION_3 = 0x20080522


def drop_capabilities():
    """Drop those of the calling thread, so that file modes and limits apply to it even if it is root."""
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    no_capabilities = (ctypes.c_uint32 * 6)()
    assert ctypes.CDLL(None).capset(header, no_capabilities) == 0


def without_capabilities(function, *arguments, **keywords):
    """Call the function in a thread that has no capabilities."""
    with ThreadPoolExecutor(1, initializer=drop_capabilities) as pool:
        return pool.submit(function, *arguments, **keywords).result()


def restrict_to_other_group(file, monkeypatch):
    """Create a file that only its group may open, and return that group, which the process seems to lack."""
    file.touch()
    file.chmod(0o060)
    group = file.stat().st_gid
    monkeypatch.setattr(os, "getgid", lambda: group + 1)
    monkeypatch.setattr(os, "getgroups", list)
    return group
