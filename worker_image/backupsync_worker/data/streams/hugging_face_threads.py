"""Gives a Hugging Face stream that draws random numbers the same examples in every process.

`shuffle` and `interleave_datasets` read their sources in threads, which would draw in no fixed order.
"""

import re
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

from backupsync.runtime.patches import Patch
from backupsync_worker.data.module_settings import names_used_by

_MODULE: Final = "datasets.iterable_dataset"
_RANDOM_NAME: Final = re.compile(r"(?<![a-z])(rand|rng|uniform|choice|bernoulli)", re.IGNORECASE)
"""A name which suggests that code draws random numbers. Other streams keep their threads, for speed."""


class _SourcesInTurn(ThreadPoolExecutor):
    """Reads a source in the caller's thread, and runs any other task as usual."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> "Future[Any]":
        if getattr(function, "__name__", "") != "fetch_next_sample":
            return super().submit(function, *arguments, **keywords)
        future: Future[Any] = Future()
        future.set_result(function(*arguments, **keywords))
        return future


class HuggingFaceThreads:
    """Keeps a Hugging Face stream from reading in threads, if the dataset's code may draw random numbers."""

    def __init__(self, dataset: Any) -> None:
        names = names_used_by(dataset)
        self._may_draw = any(map(_RANDOM_NAME.search, names))
        if self._may_draw and "load_dataset" in names:  # `__iter__` may import it, which would be too late
            with suppress(ImportError):
                import_module(_MODULE)

    def reading(self) -> AbstractContextManager[Any]:
        """Return the context in which to read the dataset."""
        if not self._may_draw or _MODULE not in sys.modules:
            return nullcontext()
        concurrent = SimpleNamespace(futures=SimpleNamespace(ThreadPoolExecutor=_SourcesInTurn))
        return Patch.STREAM_THREADS.replace(sys.modules[_MODULE], "concurrent", concurrent)
