"""The Kubernetes API client, and the operator's keys."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from kubernetes.aio.client import Configuration
from kubernetes.aio.config import ConfigException
from kubernetes_fakes.fake_api import FakeApi, Refusal
from web_server import WebServer

from backupsync.errors import BackupSyncError
from backupsync_operator.controller.job_secret_keys import job_key, operator_key
from backupsync_operator.k8s.api import (
    AlreadyExists,
    Api,
    Conflict,
    Invalid,
    NotFound,
    Transient,
    kopf_connection_info,
    load_configuration,
)
from backupsync_operator.k8s.kinds import JOBS, NODES, PODS, SECRETS, kind_of


def run(body: Callable[[FakeApi, Api], Awaitable[None]]) -> list[tuple[str, str, str]]:
    asked: list[tuple[str, str, str]] = []

    async def main() -> None:
        async with asyncio.timeout(60), FakeApi() as server:
            api = Api(Configuration(host=server.url), lambda *what: asked.append(what))
            try:
                await body(server, api)
            finally:
                await api.close()

    asyncio.run(main())
    return asked


def pod(**more: Any) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": more}


def test_proxy_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NO_PROXY", "no_proxy", "REQUEST_METHOD"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HTTP_PROXY", "http_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")  # nothing listens there

    async def body(server: FakeApi, api: Api) -> None:
        assert (await api.create(PODS, "default", pod()))["metadata"]["name"] == "p"

    assert run(body) == [("POST", "pods", "201")]


def test_unknown_fields_pass_through() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        spec = {
            "containers": [
                {"name": "worker", "env": [{"name": "A", "value": "1"}], "fieldOf2030": {"a": [1]}}
            ]
        }
        created = await api.create(PODS, "default", pod(**spec))
        assert created["spec"] == spec
        held = server.get("pods", "p")
        assert held is not None
        assert held["spec"] == spec

    assert run(body) == [("POST", "pods", "201")]


@pytest.mark.parametrize(
    ("code", "reason", "kind"),
    [
        (404, "NotFound", NotFound),
        (409, "AlreadyExists", AlreadyExists),
        (409, "Conflict", Conflict),
        (400, "BadRequest", Invalid),
        (403, "Forbidden", Invalid),
        (413, "RequestEntityTooLarge", Invalid),
        (422, "Invalid", Invalid),
        (401, "Unauthorized", Transient),
        (429, "TooManyRequests", Transient),
        (500, "InternalError", Transient),
        (503, "ServiceUnavailable", Transient),
        (504, "Timeout", Transient),
    ],
)
def test_each_status_code_raises_its_error_with_the_servers_message(
    code: int, reason: str, kind: type[Exception]
) -> None:
    async def body(server: FakeApi, api: Api) -> None:
        server.refuse = lambda *_: Refusal(code, reason, "in the server's words")
        with pytest.raises(BackupSyncError, match="in the server's words") as caught:
            await api.create(PODS, "default", pod())
        assert type(caught.value) is kind

    assert run(body) == [("POST", "pods", str(code))]


def test_a_connection_failure_is_transient_and_counted() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        api.configuration.host = "http://127.0.0.1:1"
        with pytest.raises(Transient, match="did not respond"):
            await api.read(PODS, "default", "p")

    assert run(body) == [("GET", "pods", "none")]


def test_a_non_json_response_raises_with_its_status_code() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        async def proxy(_: web.Request) -> web.Response:
            return web.Response(status=502, text="<html>Bad gateway</html>")

        async with WebServer(web.route("*", "/{path:.*}", proxy)) as broken:
            api.configuration.host = broken.url
            with pytest.raises(Transient, match="returned HTTP 502"):
                await api.read(PODS, "default", "p")

    run(body)


def test_an_unserved_path_is_distinct_from_a_missing_object() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        server.refusals.append(("GET", PODS.path("default", "p"), 404, b"404 page not found"))
        server.refusals.append(("GET", PODS.path(), 404, b""))
        with pytest.raises(Transient, match="returned HTTP 404"):
            await api.read(PODS, "default", "p")
        assert not await api.served(PODS, None)

    run(body)


def test_a_failed_token_refresh_is_transient() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        def renew(_: Configuration) -> None:
            raise ConfigException("Token file exists but empty.")

        api.configuration.api_key["BearerToken"] = "bearer old"
        api.configuration.refresh_api_key_hook = renew
        with pytest.raises(Transient, match="exists but empty"):
            await api.read(PODS, "default", "p")

    run(body)


def test_the_token_of_a_kubeconfig_is_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "kubeconfig"
    monkeypatch.setattr("kubernetes.aio.config.kube_config.KUBE_CONFIG_DEFAULT_LOCATION", str(path))
    monkeypatch.setattr("backupsync_operator.k8s.api.LOGIN_SECONDS", 0.0)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)

    def write(token: str) -> None:
        user = {"name": "me", "user": {"token": token}}
        cluster = {"name": "c", "cluster": {"server": "http://127.0.0.1:1"}}
        context = {"name": "c", "context": {"cluster": "c", "user": "me"}}
        path.write_text(
            json.dumps(
                {"current-context": "c", "clusters": [cluster], "contexts": [context], "users": [user]}
            )
        )

    async def tokens() -> list[str]:
        write("first")
        found = await load_configuration()
        seen = [await found.get_api_key_with_prefix("BearerToken")]
        write("second")
        return [*seen, await found.get_api_key_with_prefix("BearerToken")]

    assert asyncio.run(tokens()) == ["Bearer first", "Bearer second"]


def test_delete_has_a_uid_precondition() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        created = await api.create(PODS, "default", pod())
        with pytest.raises(Conflict, match="UID in precondition"):
            await api.delete(PODS, "default", "p", uid="another")
        await api.delete(PODS, "default", "p", uid=created["metadata"]["uid"], grace_seconds=0)
        assert server.get("pods", "p") is None
        with pytest.raises(NotFound):
            await api.delete(PODS, "default", "p", uid=created["metadata"]["uid"])

    run(body)


def test_a_short_grace_period_is_not_rounded_to_a_force_delete() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        created = await api.create(PODS, "default", pod())
        gone = await api.delete(PODS, "default", "p", uid=created["metadata"]["uid"], grace_seconds=0.2)
        assert gone["metadata"]["deletionGracePeriodSeconds"] == 1

    run(body)


def test_uids_come_from_every_page_and_by_selector(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("backupsync_operator.k8s.api.PAGE_SIZE", 2)

    async def body(server: FakeApi, api: Api) -> None:
        wanted = set()
        for number in range(6):
            labels = {"team": "a" if number else "b"}
            created = await server.put("pods", {"metadata": {"name": f"p{number}", "labels": labels}})
            wanted |= {created["metadata"]["uid"]} if number else set()
        assert await api.uids(PODS, None, "team=a") == wanted
        assert len(wanted) == 5
        assert await api.uids(PODS, "elsewhere") == set()

    assert len(run(body)) == 3 + 1, "five uids are three pages of two"


def test_paths_are_those_of_the_api() -> None:
    assert JOBS.path("team", "digits", "status") == (
        "/apis/backupsync.dev/v1alpha1/namespaces/team/backupsyncjobs/digits/status"
    )
    assert PODS.path() == "/api/v1/pods"
    assert NODES.path("ignored", "n1") == "/api/v1/nodes/n1"
    assert kind_of({"kind": "Pod"}) is PODS


def test_the_informer_gets_the_same_credentials() -> None:
    configuration = Configuration(host="https://10.0.0.1:6443")
    configuration.api_key["BearerToken"] = "bearer the-token"
    configuration.ssl_ca_cert = "/ca.crt"
    assert kopf_connection_info(configuration) == {
        "server": "https://10.0.0.1:6443",
        "ca_path": "/ca.crt",
        "insecure": False,
        "token": "the-token",
    }


def test_the_operator_key_is_created_once_and_then_reused() -> None:
    async def body(server: FakeApi, api: Api) -> None:
        keys = await asyncio.gather(*(operator_key(api, "operators", "key") for _ in range(4)))
        assert len(set(keys)) == 1
        assert len(keys[0]) == 32
        assert await operator_key(api, "operators", "key") == keys[0]

    run(body)


@pytest.mark.parametrize("data", [{}, {"key": "bm90IGhleA=="}, {"key": "YWJjZA=="}, {"key": "%%%"}, None])
def test_a_malformed_key_raises_with_a_remedy(data: dict[str, str] | None) -> None:
    async def body(server: FakeApi, api: Api) -> None:
        await server.put("secrets", {"metadata": {"name": "key"}, "data": data}, "operators")
        with pytest.raises(BackupSyncError, match="secret operators/key"):
            await operator_key(api, "operators", "key")

    assert all(verb == "GET" for verb, _, _ in run(body))


def test_each_job_key_is_distinct_and_derived_from_the_operator_key() -> None:
    key = bytes(range(32))
    assert job_key(key, "uid-1") == job_key(key, "uid-1")
    assert len({job_key(key, "uid-1"), job_key(key, "uid-2"), job_key(bytes(32), "uid-1")}) == 3
    assert SECRETS.plural == "secrets"
