"""Requests, streams and WebSockets reach the same cluster with the same identity as the real kubectl."""

import base64
import json
import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from message_facts import mentions
from tools import tool
from typer.testing import CliRunner

from backupsync_client.cli.app import app
from backupsync_client.cluster import Forbidden, paths
from backupsync_client.cluster.access.kubeconfig import Cluster
from backupsync_client.cluster.connection import Connection

from .recording_servers import Api, Proxy, Server, make_certificates
from .recording_servers import kubeconfig_of as config

pytestmark = pytest.mark.integration

V1 = "client.authentication.k8s.io/v1"
PLUGIN = '#!/bin/sh\nprintf %s "$KUBERNETES_EXEC_INFO" > exec-info\ncat "$1$SUFFIX"\n'
ALICE = {"client-certificate": "alice.crt", "client-key": "alice.key"}
AS = {
    "token": "t",
    "as": "zoë",
    "as-uid": "7",
    "as-groups": ["a", "b, c"],
    "as-user-extra": {"x/y": ["1", "2"]},
}
BEHIND_PROXY = {"server": "https://api.cluster.test/dev"}
NOT_LOOPBACK = {"server": "https://0.0.0.0:API_PORT/dev"}
"""Reaches the local server, but is not exempt from the environment's proxy."""
PLAIN = {"server": "http://127.0.0.1:API_PORT/dev"}
PROXY = "127.0.0.1:PROXY_PORT"


def plugin(output="token", **fields):
    env = [{"name": "SUFFIX", "value": ".json"}]
    usual = {
        "apiVersion": V1,
        "command": "./plugin",
        "args": [output],
        "env": env,
        "interactiveMode": "Never",
    }
    return {"exec": usual | fields}


def plugin_prints(name, **status):
    Path(f"{name}.json").write_text(
        json.dumps({"apiVersion": V1, "kind": "ExecCredential", "status": status})
    )


def key_pair(name):
    certificate, key = (Path(f"0/{name}.{kind}").read_text() for kind in ("crt", "key"))
    return {"clientCertificateData": certificate, "clientKeyData": key}


def jwt(expires):
    return f"e30.{base64.urlsafe_b64encode(json.dumps({'exp': expires}).encode()).decode().rstrip('=')}.e30"


def oidc(token, **more):
    settings = {"idp-issuer-url": "https://127.0.0.1:API_PORT", "client-id": "cli", "id-token": token}
    return {"auth-provider": {"name": "oidc", "config": settings | more}}


def case(*files, flags="", env=None, **expected):
    return files, flags.split(), env or {}, expected


ACCEPTED = {
    "first current context": case(config(), config("prod"), cluster="dev", authorization="Bearer dev"),
    "first non-empty context": case(None, "", config(current=False), config("prod"), cluster="prod"),
    "entries are not mixed": case(config(), config(user=AS, namespace="b"), namespace="default", user=None),
    "only a current context": case("current-context: prod", config(), config("prod"), cluster="prod"),
    "--context": case(config(current=False, namespace="a"), flags="--context dev", namespace="a"),
    "--kubeconfig": case(config(), config("prod"), flags="--kubeconfig 1/config -n b", cluster="prod"),
    "a literal ~": case(config(), config("prod"), env={"KUBECONFIG": "~/0/config:1/config"}, cluster="prod"),
    "unused broken user": case(
        config(), config("old", user={"auth-provider": {"name": "gcp"}}), cluster="dev"
    ),
    "paths of each file": case(
        "users: [{name: dev, user: {tokenFile: token}}]", config(), authorization="Bearer file-0"
    ),
    "tokenFile first": case(
        "", config(user={"token": "t", "tokenFile": "token"}), authorization="Bearer file-1"
    ),
    "certificate": case(config(user=ALICE), certificate="alice"),
    "password": case(config(user={"username": "a", "password": "b"}), authorization="Basic YTpi"),
    "oidc": case(config(user=oidc(jwt(2**33))), authorization=f"Bearer {jwt(2**33)}"),
    "no token without TLS": case(config(cluster=PLAIN, user=AS), authorization=None, user=["zoë"]),
    "tls-server-name": case(
        config(cluster={"server": "https://localhost:API_PORT/dev/", "tls-server-name": "api.cluster.test"}),
        cluster="dev",
    ),
    "insecure": case(
        config(cluster={"certificate-authority": None, "insecure-skip-tls-verify": True}), cluster="dev"
    ),
    "impersonation": case(config(user=AS), user=["zoë"], uid=["7"], group=["a", "b, c"]),
    "--as": case(config(user=AS), flags="--as bob", user=["bob"], group=["a", "b, c"]),
    "--as-group": case(config(user=AS), flags="--as-group x --as-group y --as-uid 8", group=["x", "y"]),
    "plugin's token": case(config(user=plugin()), authorization="Bearer printed"),
    "plugin's certificate": case(config(user=plugin("both")), authorization="Bearer both", certificate="bob"),
    "certificate before plugin": case(config(user=plugin() | ALICE), authorization=None, certificate="alice"),
    **{
        f"{scheme} proxy": case(
            config(cluster=BEHIND_PROXY | {"proxy-url": f"{scheme}://me:p%40ss@{PROXY}"}, user=AS | ALICE),
            env={"NO_PROXY": "*"},
            proxy="me:p@ss",
        )
        for scheme in ("http", "https", "socks5")
    },
    "proxy without TLS": case(
        config(cluster=PLAIN | {"proxy-url": f"http://a:b@{PROXY}"}, user=AS | {"as": "bob"}), proxy="a:b"
    ),
    "HTTPS_PROXY": case(config(cluster=BEHIND_PROXY), env={"HTTPS_PROXY": f"a:b@{PROXY}"}, proxy="a:b"),
    "https_proxy": case(
        config(cluster=BEHIND_PROXY), env={"https_proxy": f"socks5://{PROXY}"}, proxy="anonymous"
    ),
    "loopback": case(config(), env={"HTTPS_PROXY": PROXY}, proxy=None),
    "HTTP_PROXY": case(
        config(cluster=NOT_LOOPBACK), env={"HTTP_PROXY": PROXY, "ALL_PROXY": PROXY}, proxy=None
    ),
    **{
        f"NO_PROXY={rule}": case(
            config(cluster=cluster), env={"HTTPS_PROXY": PROXY, "NO_PROXY": rule}, proxy=proxy
        )
        for cluster, rule, proxy in (
            (NOT_LOOPBACK, "other, 0.0.0.0/8", None),
            (NOT_LOOPBACK, "0.0.0.0:API_PORT", None),
            (NOT_LOOPBACK, "0.0.0.0:1", "anonymous"),
            (BEHIND_PROXY, ".api.cluster.test,uster.test", "anonymous"),
        )
    },
}
REFUSED = {
    "missing plugin": (
        config(user=plugin(command="absent", installHint="get it here")),
        "absent",
        "get it here",
    ),
    "failed plugin": (config(user=plugin("none")), "./plugin", "exit code 1"),
    "silent plugin": (config(user=plugin(command="true")), "ExecCredential"),
    "plugin's version": (config(user=plugin(apiVersion=f"{V1}beta1")), "v1beta1", "apiVersion"),
    "removed version": (config(user=plugin(apiVersion=f"{V1}alpha1")), "v1alpha1", "apiVersion"),
    "no terminal": (config(user=plugin(interactiveMode="Always")), "interactiveMode", "terminal"),
    "provider": (config(user={"auth-provider": {"name": "azure"}}), "azure", "kubelogin"),
    "groups alone": (config(user={"token": "t", "as-groups": ["a"]}), "--as"),
    "line break": (config(user={"token": "wrong\nx"}), "token", "line break"),
    "missing tokenFile": (config(user={"tokenFile": "none"}), "tokenFile", "0/none"),
    "other key": (config(user=ALICE | {"client-key": "bob.key"}), "client-key"),
    "other authority": (config(cluster={"certificate-authority": "bob.crt"}), "certificate verify failed"),
    "other name": (config(cluster={"tls-server-name": "other.test"}), "other.test"),
    "insecure with authority": (
        config(cluster={"insecure-skip-tls-verify": True}),
        "insecure-skip-tls-verify",
    ),
    "proxy scheme": (config(cluster={"proxy-url": f"ftp://me:wrong@{PROXY}"}), "proxy-url", "socks5"),
    "proxy password": (config(cluster={"proxy-url": f"http://me:wrong@{PROXY}"}), "password", "proxy-url"),
    "SOCKS password": (config(cluster={"proxy-url": f"socks5://me:wrong@{PROXY}"}), "password", "proxy-url"),
    "unknown field": (config(user={"token-file": "token"}), "0/config", "token-file"),
    "missing user": (config().replace("user: dev", "user: gone"), "gone", "available users"),
    "duplicate": (config() + "- {name: dev}", "two users"),
    "not YAML": ("token: [wrong", "YAML", "line 1"),
}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    return folder, make_certificates(folder)


@pytest.fixture
def api(certificates):
    with Server(Api, certificates[1]) as server:
        yield server


@pytest.fixture
def configure(api, certificates, tmp_path, monkeypatch):
    """A function that writes each kubeconfig into its own folder, and lists them in KUBECONFIG."""

    def with_ports(text):
        return text.replace("API_PORT", str(api.port)).replace("PROXY_PORT", str(proxy.port))

    def write(*files, **env):
        for index, text in enumerate(files):
            folder = shutil.copytree(certificates[0], tmp_path / str(index), dirs_exist_ok=True)
            (folder / "token").write_text(f"file-{index}\n")
            (folder / "plugin").write_text(PLUGIN)
            (folder / "plugin").chmod(0o755)
            if text is not None:
                (folder / "config").write_text(with_ports(text))
        plugin_prints("token", token="printed")
        plugin_prints("both", token="both", **key_pair("bob"))
        listed = ":".join(f"{index}/config" for index in range(len(files)))
        for name, value in ({"HOME": str(tmp_path), "KUBECONFIG": listed} | env).items():
            monkeypatch.setenv(name, with_ports(value))

    monkeypatch.chdir(tmp_path)
    for name in [*os.environ]:
        if name.upper().endswith("_PROXY") or name.startswith("KUBERNETES_"):
            monkeypatch.delenv(name)
    with Server(Proxy, api.tls) as proxy:
        proxy.api = api
        yield write


def kubectl(*flags):
    command = [tool("kubectl"), "create", "configmap", "probe", *flags]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def backupsync(*words):
    return CliRunner().invoke(app, [*words, "digits", "--cluster"], catch_exceptions=False)


def request(connection):
    connection.request("GET", paths.jobs(connection.namespace), "jobs")


def stream(connection):
    with connection.stream(paths.jobs(connection.namespace), "jobs") as lines:
        assert list(lines)


def websocket(connection):
    with closing(
        connection.websocket(paths.core(connection.namespace, "pods", "p", "exec"), "pod")
    ) as socket:
        assert socket.recv() == b"hello"


@pytest.mark.parametrize("name", ACCEPTED)
@pytest.mark.parametrize("compare", [False, pytest.param(True, marks=pytest.mark.chart)], ids=["", "kubectl"])
def test_every_kind_of_request_has_kubectls_cluster_and_identity(name, compare, configure, api):
    files, flags, env, expected = ACCEPTED[name]
    configure(*files, **env)
    if compare:
        done = kubectl(*flags)
        assert len(api.seen) == 1, done.stderr
    result = backupsync("delete", *flags)
    assert result.exit_code == 0, result.stderr
    if not flags:
        with closing(Connection()) as connection:
            stream(connection)
            websocket(connection)
    first, *others = api.seen
    assert {key: first.get(key) for key in expected} == expected
    assert others == [first] * len(others)


@pytest.mark.parametrize("name", REFUSED)
@pytest.mark.parametrize("compare", [False, pytest.param(True, marks=pytest.mark.chart)], ids=["", "kubectl"])
def test_an_unusable_kubeconfig_is_refused_without_a_request(name, compare, configure, api):
    text, *facts = REFUSED[name]
    configure(text)
    assert not compare or kubectl().returncode
    result = backupsync("scale", "--workers=2")
    assert (result.exit_code, api.seen) == (2, [])
    assert mentions(result.stderr, *facts)
    assert "wrong" not in result.stderr, "a secret was shown"


def test_without_a_current_context_the_available_ones_are_listed(configure):
    configure(config(current=False))
    assert mentions(backupsync("delete").stderr, "current-context", "--context", "dev")


@pytest.mark.chart
def test_a_plugin_gets_the_same_input_as_from_kubectl(configure):
    extension = {"name": "client.authentication.k8s.io/exec", "extension": {"audience": "a"}}
    cluster = {"extensions": [extension], "tls-server-name": "api.cluster.test"}
    configure(config(cluster=cluster, user=plugin(provideClusterInfo=True)))
    kubectl()
    expected = Path("exec-info").rename("from-kubectl").read_text()
    Connection().close()
    assert json.loads(Path("exec-info").read_text()) == json.loads(expected)


def test_a_plugin_runs_again_only_when_its_certificate_has_expired(configure, api):
    configure(config(user=plugin()))
    plugin_prints("token", expirationTimestamp="2001-01-01T00:00:00Z", **key_pair("alice"))
    with closing(Connection()) as connection:
        request(connection)
        for name in ("bob", "alice"):
            plugin_prints("token", expirationTimestamp="2999-01-01T00:00:00Z", **key_pair(name))
            request(connection)
    assert [seen["certificate"] for seen in api.seen] == ["alice", "bob", "bob"]


@pytest.mark.parametrize("send", [request, stream, websocket])
def test_refused_credentials_are_renewed_from_the_original_context(send, configure, api):
    configure(config())
    with closing(Connection()) as connection:
        api.expired.add("Bearer dev")
        configure(config("prod"), config(user={"token": "new"}))
        send(connection)
        assert (api.seen[-1]["cluster"], api.seen[-1]["authorization"]) == ("dev", "Bearer new")
        api.expired.add("Bearer new")
        with pytest.raises(Forbidden, match="log in again"):
            send(connection)


def test_an_expired_oidc_token_is_refreshed_and_saved(configure, api):
    api.documents = {
        "/.well-known/openid-configuration": {"token_endpoint": f"https://127.0.0.1:{api.port}/token"},
        "/token": {"access_token": "a", "id_token": jwt(2**33), "refresh_token": "second"},
    }
    settings = {"refresh-token": "first", "idp-certificate-authority": "0/server.crt"}
    configure(config(user=oidc(jwt(1), **settings)))
    with closing(Connection()) as connection:
        request(connection)
    assert api.seen[0]["authorization"] == f"Bearer {jwt(2**33)}"
    assert "refresh-token: second" in Path("0/config").read_text()


@pytest.mark.parametrize(
    ("host", "rule"),
    [("a.b.test", rule) for rule in ("*", "B.test", ".b.test", "*.b.test", "a.b.test:443")]
    + [("[fd00::1]", rule) for rule in ("fd00::1", "[fd00::1]:443", "fd00::/8")],
)
def test_no_proxy_accepts_domains_and_addresses(host, rule):
    from backupsync_client.cluster.access.transport import select_proxy

    cluster, environment = Cluster(f"https://{host}"), {"HTTPS_PROXY": "proxy.test"}
    assert select_proxy(cluster, environment).host == "proxy.test"
    assert select_proxy(cluster, environment | {"no_proxy": rule}) is None


@pytest.mark.parametrize(
    "command",
    ["delete", "delete -o json", "scale --workers 2", "suspend", "resume", "checkpoints --remove all"],
)
def test_a_change_names_its_context_and_namespace_even_if_it_fails(command, configure, api):
    configure(config(namespace="vision"), config("prod"))
    api.expired.add("Bearer dev")
    assert mentions(backupsync(*command.split()).stderr, "context dev", "namespace vision")
