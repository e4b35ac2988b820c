"""Gives a Hugging Face stream that filters at random the same examples in every process.

`shuffle` and `interleave_datasets` read their sources in threads, which would draw in no fixed order.
"""

import re
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any, Final

from backupsync.runtime.patches import Patch
from backupsync_worker.data.hugging_face import filters_in_threads
from backupsync_worker.data.module_settings import names_used_by

_MODULE: Final = "datasets.iterable_dataset"
_RANDOM_NAME: Final = re.compile(r"(?<![a-z])(rand|rng|uniform|choice)", re.IGNORECASE)
"""A name in a filter's code which suggests that it draws random numbers. Other filters keep their threads."""


class _SourcesInTurn(ThreadPoolExecutor):
    """Reads a source in the caller's thread, and runs any other task as usual."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> "Future[Any]":
        if getattr(function, "__name__", "") != "fetch_next_sample":
            return super().submit(function, *arguments, **keywords)
        future: Future[Any] = Future()
        future.set_result(function(*arguments, **keywords))
        return future


class RandomFilters:
    """Keeps a stream from reading its sources in threads, if one of them has a random filter."""

    def __init__(self, dataset: Any) -> None:
        filters = filters_in_threads(dataset) if _MODULE in sys.modules else []
        self._has_one = any(map(_RANDOM_NAME.search, names_used_by(*filters)))

    def reading(self) -> AbstractContextManager[Any]:
        """Return the context in which to read the stream."""
        if not self._has_one:
            return nullcontext()
        concurrent = SimpleNamespace(futures=SimpleNamespace(ThreadPoolExecutor=_SourcesInTurn))
        return Patch.RANDOM_FILTERS.replace(sys.modules[_MODULE], "concurrent", concurrent)
