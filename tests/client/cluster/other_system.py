"""`python other_system.py win32|darwin CODE` runs CODE without the names that this system's Python lacks."""

# These choose their implementation on import, so they must see the real system.
import asyncio  # noqa: F401
import ctypes  # noqa: F401
import getpass  # noqa: F401
import importlib
import multiprocessing.forkserver  # noqa: F401
import re
import sys
import urllib.request  # noqa: F401
import uuid  # noqa: F401
import zoneinfo  # noqa: F401

import rich.console  # noqa: F401
import typer  # noqa: F401

NOT_ON_MACOS = {
    "os": r"sched_.*|memfd_create|pidfd_open|eventfd.*|pipe2|waitid|fdatasync|posix_fa.*|O_(PATH|TMPFILE)",
    "signal": r"sigwaitinfo|sigtimedwait|pidfd_.*|SIG(RT.*|PWR|STKFLT)",
    "socket": r"TCP_(KEEPIDLE|USER_TIMEOUT)|SO_PEERCRED",
    "select": r"epoll",
}
NOT_ON_WINDOWS = {
    "os": r"fork.*|register_at_fork|gete?[ug]id|[gs]et(sid|pgid|pgrp)|killpg|f?chown|fchmod|p(read|write)|"
    r"sysconf|uname|statvfs|openpty|mkfifo|getloadavg|WNOHANG|O_(CLOEXEC|NOFOLLOW|DIRECTORY)",
    "signal": r"SIG(?!(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN)$).*|pthread_.*|alarm|setitimer",
    "socket": r"AF_UNIX",
    "select": r"poll",
    "mmap": r"(MAP|PROT)_.*",
    "multiprocessing.context": r"Fork.*",
}


def remove(patterns):
    for name, pattern in patterns.items():
        module = importlib.import_module(name)
        for attribute in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, attribute)


_, system, code, *arguments = sys.argv
remove(NOT_ON_MACOS)
if system == "win32":
    remove(NOT_ON_WINDOWS)
    sys.modules.update(dict.fromkeys(("fcntl", "grp", "posix", "pty", "pwd", "resource", "termios", "tty")))
sys.modules.update(dict.fromkeys(("cloudpickle", "numpy", "psutil", "torch", "zmq")))  # not in `cluster`
sys.platform, sys.argv = system, ["backupsync", *arguments]
exec(code)
