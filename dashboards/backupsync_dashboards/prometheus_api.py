"""A small client for instant and range queries to Prometheus's HTTP API."""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Self
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

TIMEOUT_SECONDS: Final = 30


class PrometheusError(Exception):
    """Prometheus was unreachable or rejected a query."""


@dataclass(frozen=True)
class Series:
    """One result series: its labels and its (Unix seconds, value) points, without NaNs."""

    labels: Mapping[str, str]
    points: tuple[tuple[float, float], ...]

    @property
    def last(self) -> float:
        """The newest value."""
        return self.points[-1][1]


Ask = Callable[[str, Mapping[str, str]], Any]
"""Takes a path below /api/v1 and parameters, and returns the response's `data`. Raises PrometheusError."""


@dataclass(frozen=True)
class Prometheus:
    """A Prometheus server, reached through the function `ask`."""

    ask: Ask

    @classmethod
    def at(cls, url: str) -> Self:
        """Return a client for a base URL such as http://localhost:9090."""
        return cls(lambda path, parameters: _over_http(url, path, parameters))

    def instant(self, expr: str, at: float) -> tuple[Series, ...]:
        """Run an instant query at a Unix time. Raises PrometheusError."""
        return _series(self.ask("query", {"query": expr, "time": f"{at:.3f}"}))

    def over(self, expr: str, begin: float, end: float, step: float) -> tuple[Series, ...]:
        """Run a range query with one point every `step` seconds. Raises PrometheusError."""
        times = {"start": f"{begin:.3f}", "end": f"{end:.3f}", "step": f"{step:.3f}"}
        return _series(self.ask("query_range", {"query": expr, **times}))


def _over_http(base: str, path: str, parameters: Mapping[str, str]) -> Any:
    url = f"{base.rstrip('/')}/api/v1/{path}?{urlencode(parameters)}"
    try:
        with urlopen(Request(url), timeout=TIMEOUT_SECONDS) as answer:  # noqa: S310 -- the caller's own
            return json.load(answer)["data"]
    except HTTPError as error:
        with error:
            body = error.read().decode(errors="replace")
        raise PrometheusError(f"{url}: {error.code} {body}") from error
    except (URLError, TimeoutError, ValueError, KeyError) as error:
        raise PrometheusError(f"{url}: {error}") from error


def _series(data: Any) -> tuple[Series, ...]:
    if data["resultType"] == "scalar":
        found: list[tuple[dict[str, str], list[list[Any]]]] = [({}, [data["result"]])]
    else:
        found = [(row["metric"], row.get("values") or [row["value"]]) for row in data["result"]]
    found_series = (Series(labels, _finite(values)) for labels, values in found)
    return tuple(series for series in found_series if series.points)


def _finite(values: list[list[Any]]) -> tuple[tuple[float, float], ...]:
    points = ((float(at), float(value)) for at, value in values)
    return tuple((at, value) for at, value in points if not math.isnan(value))
