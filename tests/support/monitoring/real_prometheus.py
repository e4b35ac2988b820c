"""Runs a real Prometheus with the chart's configuration and local targets."""

import copy
import signal
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp
import yaml
from waiting import until

INTERVAL = "250ms"


class RealPrometheus:
    """A Prometheus process that ends with the block, and can be killed and started in between."""

    scheme = "http"

    def __init__(self, binary: Path, place: Path, config: dict[str, Any], *arguments: str) -> None:
        self.binary, self.place, self.arguments = binary, place, arguments
        self.config = place / "prometheus.yml"
        self.config.write_text(yaml.safe_dump(config))
        self._process: subprocess.Popen[bytes] | None = None
        self._headers: dict[str, str] = {}
        """The credentials of the test's own requests."""
        self.port = 0

    @property
    def url(self) -> str:
        """The base URL, without /api/v1/query."""
        return f"{self.scheme}://localhost:{self.port}"

    def guard(self, web: dict[str, Any], authorization: str) -> None:
        """Require TLS and a password from the next start on."""
        (self.place / "web.yml").write_text(yaml.safe_dump(web))
        self.arguments = (*self.arguments, f"--web.config.file={self.place / 'web.yml'}")
        self.scheme, self._headers = "https", {"Authorization": authorization}

    def freeze(self, frozen: bool) -> None:
        """Freeze or continue the process."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP if frozen else signal.SIGCONT)

    async def __aenter__(self) -> "RealPrometheus":
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.kill()

    async def start(self) -> None:
        """Start it, on the port that it had before, and wait until it answers."""
        if not self.port:
            with socket.create_server(("127.0.0.1", 0)) as free:
                self.port = free.getsockname()[1]
        places = f"--config.file={self.config}", f"--storage.tsdb.path={self.place / 'data'}"
        ours = f"--web.listen-address=127.0.0.1:{self.port}", f"--scrape.discovery-reload-interval={INTERVAL}"
        self._launch(*places, *ours, *self.arguments)
        await self.until("ready", self._is_ready)

    def _launch(self, *arguments: str) -> None:
        with (self.place / "log").open("ab") as log:
            self._process = subprocess.Popen([self.binary, *arguments], stdout=log, stderr=log)

    def kill(self) -> None:
        """End it as SIGKILL does."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    async def _is_ready(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self.log()
        try:
            async with self._session() as session, session.get(f"{self.url}/-/ready", ssl=False) as answer:
                return answer.status == 200
        except aiohttp.ClientError:
            return False

    async def ask(self, path: str, **params: str) -> Any:
        """Return the response of its API."""
        address = f"{self.url}/api/v1/{path}"
        async with self._session() as session, session.get(address, params=params, ssl=False) as answer:
            return (await answer.json())["data"]

    def _session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(headers=self._headers)

    async def until(self, what: str, found: Callable[[], Any]) -> Any:
        """Wait until `found`, a coroutine function, returns something true; return that."""
        return await until(found, lambda: f"{what}\n{self.log()}", pause=0.02)

    def log(self) -> str:
        """The end of what it logged."""
        return (self.place / "log").read_text()[-3000:]


def local(config: dict[str, Any], api: str, ports: dict[str, int]) -> dict[str, Any]:
    """The chart's configuration for this machine: another API server, short intervals.

    A target whose port is one of `ports` (declared port: real one) is reached at that.
    """
    made = copy.deepcopy(config)
    made["global"]["scrape_interval"] = made["global"]["scrape_timeout"] = INTERVAL
    made.pop("rule_files", None)
    for scrape in made["scrape_configs"]:
        for discovery in scrape["kubernetes_sd_configs"]:
            discovery["api_server"] = api
        for declared, port in ports.items():
            rule = {"source_labels": ["__address__"], "target_label": "__address__"}
            scrape["relabel_configs"].append(
                rule | {"regex": f"(.+):{declared}", "replacement": f"$1:{port}"}
            )
    return made
