"""Values of `--env` and passwords reach the workers through a Secret, and are in no other object."""

import base64
import json
import re
from pathlib import Path

import pytest
import yaml
from documents import manifest_text
from kubernetes_fakes.api_errors import Refusal, status
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.spec.defaults import defaults_of
from backupsync_client.cli.app import app
from backupsync_client.cluster.checkpoint_volume import submitted_job
from backupsync_client.cluster.secret_values import hide_passwords

from .cluster_objects import JOBS

CORE = "/api/v1/namespaces/team"
JOB = f"{JOBS}/train"
SECRETS = f"{CORE}/secrets"
SECRET = f"{SECRETS}/train-submit-env"
INDEX = "https://ci:MADE-UP-2$$(a)@packages.example.com/simple"
LIBRARY = "mylib @ git+https://oauth2:MADE-UP-3$$@git.example.com/team/mylib.git@v1"


@pytest.fixture(autouse=True)
def project(kubeconfig, tmp_path, monkeypatch):
    (tmp_path / "project/.git").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HF_TOKEN", "MADE-UP-1")
    Path("train.py").write_text("pass")


def submit(*options, target="train.py"):
    return CliRunner().invoke(app, ["submit", *options, target])


def variables_in_pod(fake, role="worker"):
    """Return a container's environment as the kubelet builds it."""
    (container,) = fake.objects[JOB]["spec"][role]["template"]["spec"]["containers"]
    variables = {}
    for entry in container["env"]:
        if "value" in entry:
            value = re.sub(r"\$\$|\$\((\w+)\)", lambda m: variables[m[1]] if m[1] else "$", entry["value"])
        else:
            source = entry["valueFrom"]["secretKeyRef"]
            stored = fake.objects[f"{SECRETS}/{source['name']}"]["data"][source["key"]]
            value = base64.b64decode(stored).decode()
        variables[entry["name"]] = value
    return variables


def requirements_in_pod(fake):
    variables = variables_in_pod(fake)
    requirements = fake.objects[JOB]["spec"]["program"]["requirements"]
    return [re.sub(r"\$\{(\w+)\}", lambda match: variables[match[1]], line) for line in requirements]


def uploaded(fake):
    (volume,) = fake.objects[JOB]["spec"]["worker"]["template"]["spec"]["volumes"]
    return {item["path"] for item in volume["configMap"]["items"]}


def visible(fake):
    return json.dumps([held for path, held in fake.objects.items() if not path.startswith(SECRETS)])


def end_job(fake):
    job = fake.objects[JOB]
    ended = {"state": "Failed", "progress": {"iteration": 40}, "defaults": defaults_of(submitted_job(job))}
    return fake.put(JOB, job | {"status": ended})


@pytest.mark.parametrize(
    ("address", "hidden"),
    [
        ("https://ci:a@b@host/x@y", "https://****@host/x@y"),
        ("git+https://TOKEN@host/a.git", "git+https://****@host/a.git"),
        ("redis://:word@host", "redis://****@host"),
        ("https://${USER}:word@host", "https://${USER}****@host"),
        (
            "https://host/a.whl?v=1&X-Amz-Signature=ab#sha256=0",
            "https://host/a.whl?v=1&X-Amz-Signature=****#sha256=0",
        ),
        ("https://ci:${TOKEN}@host", None),
        ("git+ssh://git@host:22/a.git@v1", None),
        ("git+https://host:8443/a.git@v1", None),
        ("abfs://container@account.example.com/a", None),
    ],
)
def test_what_counts_as_a_password(address, hidden):
    assert hide_passwords(address) == (hidden or address)


def test_tokens_reach_the_workers_and_only_the_secret_holds_them(fake):
    Path("requirements.txt").write_text(f"--extra-index-url {INDEX}\n-r more.list\n-r public.txt\n")
    Path("more.list").write_text(f"-i https://MADE-UP-4@host/simple\n{LIBRARY}\n", encoding="utf-8-sig")
    Path("public.txt").write_text("--pre\npeft\n")
    text = "MADE-UP $(HF_TOKEN) $$ $ é\n"
    result = submit(
        *["--requirements", "requirements.txt", "--env", "HF_TOKEN", "--env", "EMPTY="], f"--env=TEXT={text}"
    )
    assert result.exit_code == 0, result.output
    expected = {
        "HF_TOKEN": "MADE-UP-1",
        "EMPTY": "",
        "TEXT": text,
        "PIP_EXTRA_INDEX_URL": INDEX,
        "PIP_PRE": "1",
    }
    assert expected.items() <= variables_in_pod(fake).items()
    assert requirements_in_pod(fake) == [LIBRARY, "peft"]
    assert "MADE-UP" not in visible(fake) + result.output and "not found" not in result.stderr
    assert uploaded(fake) == {"train.py", "public.txt"}
    assert mentions(result.stderr, "contains a password", "more.list", "requirements.txt")
    fake.remove(JOB)
    assert fake.objects == {}


def test_a_requirements_file_with_a_password_stays_here_even_if_it_is_not_used(fake):
    Path("requirements-dev.txt").write_text(f"# {INDEX}\n", encoding="utf-16")
    Path("private.txt").write_text(LIBRARY.replace("MADE-", "MADE-\\\n"))
    Path("corpus.txt").write_text("An address looks like ftp://user:password@host.")
    assert submit().exit_code == 0
    assert uploaded(fake) == {"train.py", "corpus.txt"} and not fake.asked("POST", SECRETS)
    assert submit("--name=other", "--include=private.txt").exit_code == 0
    assert "private.txt" in fake.objects[f"{CORE}/configmaps/other-program"]["data"]


def test_a_variable_in_a_requirement_must_be_passed_on(fake):
    Path("requirements.txt").write_text("mylib @ https://ci:${HF_TOKEN}@host/mylib.zip\n")
    refused = submit("--requirements=requirements.txt")
    assert refused.exit_code == 2 and mentions(refused.stderr, "--env HF_TOKEN", "--secret")
    assert submit("--requirements=requirements.txt", "--secret=hub", "--dry-run").exit_code == 0
    assert submit("--requirements=requirements.txt", "--env=HF_TOKEN").exit_code == 0
    assert requirements_in_pod(fake) == ["mylib @ https://ci:MADE-UP-1@host/mylib.zip"]
    assert "requirements.txt" in uploaded(fake) and "MADE-UP" not in visible(fake)


def test_the_python_client_moves_the_passwords_of_a_manifest(fake, client):
    job = yaml.safe_load(manifest_text("workers: 1"))
    job["metadata"] = {"name": "train"}
    job["spec"]["program"]["requirements"] = [LIBRARY]
    shared = [
        {"name": "HOST", "value": "host"},
        {"name": "STORE", "value": "http://key:MADE-UP$$@$(HOST)/bucket"},
        {"name": "INDIRECT", "value": "http://key:$(HOST)@host"},
    ]
    for role in ("worker", "aggregator"):
        job["spec"][role] = {"template": {"spec": {"containers": [{"name": role, "env": shared}]}}}
    job["metadata"]["annotations"] = {"kubectl.kubernetes.io/last-applied-configuration": json.dumps(job)}
    Path("job.yaml").write_text(yaml.safe_dump(job))
    Path("digits.py").write_text("class Digits: ...")
    with pytest.warns(UserWarning, match="contains a password.*job.yaml"):
        client.submit("job.yaml", program=".")
    for role in ("worker", "aggregator"):
        variables = variables_in_pod(fake, role)
        assert variables["STORE"] == "http://key:MADE-UP$@host/bucket"
        assert variables["INDIRECT"] == "http://key:host@host"
    assert requirements_in_pod(fake) == [LIBRARY] and "MADE-UP" not in visible(fake)


@pytest.mark.parametrize(
    ("option", "field", "remedy"),
    [
        ("--set=program.argv=['--db=postgres://me:MADE-UP@host']", "spec.program.argv[0]", "--env"),
        ("--set=metadata.annotations.source=https://me:MADE-UP@host", "annotations.source", "--env"),
        ("--set=checkpoint.path=s3://key:MADE-UP@bucket/run", "checkpoint.path", "environment"),
        ("--requirements=remote.txt", "remote.txt", "download"),
    ],
)
def test_a_password_that_no_pod_could_insert_is_refused(fake, option, field, remedy):
    Path("remote.txt").write_text("-r https://me:MADE-UP@host/more.txt")
    Path("job.yaml").write_text(manifest_text("workers: 1"))
    refused = submit(option, target="job.yaml")
    assert refused.exit_code == 2 and mentions(refused.stderr, field, remedy)
    assert "MADE-UP" not in refused.output and fake.objects == {}


@pytest.mark.parametrize(("options", "flag"), [([], ""), (["--namespace=team"], " -n team")])
def test_a_dry_run_tells_to_create_the_secret_in_the_namespace_of_the_job(fake, options, flag):
    result = submit("--dry-run", "--env=HF_TOKEN", *options)
    assert mentions(result.stderr, f"generic train-submit-env{flag} --from-literal")


def test_a_dry_run_shows_the_secret_without_its_values(fake):
    result = submit("--dry-run", "--env=HF_TOKEN", f"--package={LIBRARY}")
    secret, _, _ = yaml.safe_load_all(result.stdout)
    assert (secret["kind"], set(secret)) == ("Secret", {"apiVersion", "kind", "metadata"})
    assert "MADE-UP" not in result.output
    assert mentions(
        result.stderr, "kubectl create secret generic train-submit-env", "HF_TOKEN", "URL_PASSWORD_1"
    )
    Path("printed.yaml").write_text(result.stdout)
    refused = submit("--env=HF_TOKEN", target="printed.yaml")
    assert mentions(refused.stderr, "no value", "--env URL_PASSWORD_1") and fake.objects == {}
    assert submit("--env=HF_TOKEN", "--env=URL_PASSWORD_1=a:b", target="printed.yaml").exit_code == 0
    assert variables_in_pod(fake) == {"HF_TOKEN": "MADE-UP-1", "URL_PASSWORD_1": "a:b"}


@pytest.mark.parametrize("option", ["--replace", "--resume"])
@pytest.mark.parametrize("is_collected", [True, False])
def test_a_successor_gets_its_own_values(fake, option, is_collected):
    submit("--script-resumes", "--env=HF_TOKEN", "--env=OLD=1")
    end_job(fake)
    if not is_collected:
        metadata = fake.objects[SECRET]["metadata"] | {"ownerReferences": []}
        fake.put(SECRET, fake.objects[SECRET] | {"metadata": metadata})
    result = submit(option, "--script-resumes", "--env=HF_TOKEN=new")
    assert result.exit_code == 0, result.output
    assert variables_in_pod(fake) == {"HF_TOKEN": "new"} and set(fake.objects[SECRET]["data"]) == {"HF_TOKEN"}
    fake.remove(JOB)
    assert SECRET not in fake.objects


def test_a_manifest_from_the_cluster_is_resumed_with_its_values(fake):
    submit("--script-resumes", "--env=HF_TOKEN", f"--package={LIBRARY}")
    job = end_job(fake)
    document = {key: job[key] for key in ("apiVersion", "kind", "spec")} | {"metadata": {"name": "train"}}
    Path("stored.yaml").write_text(json.dumps(document))
    added = "other @ https://me:MADE-UP-5@host/other.zip"
    result = submit("--resume", f"--package={added}", target="stored.yaml")
    assert result.exit_code == 0, result.output
    assert variables_in_pod(fake)["HF_TOKEN"] == "MADE-UP-1" and requirements_in_pod(fake) == [LIBRARY, added]


def test_a_user_who_may_not_create_secrets_is_told_what_to_do_and_keeps_the_earlier_job(fake):
    submit()
    end_job(fake)
    before = fake.objects
    fake.refusals.append(("POST", SECRETS, 403, status(403, "Forbidden", "cannot create secrets")))
    refused = submit("--replace", "--env=HF_TOKEN")
    assert refused.exit_code == 2 and fake.objects == before
    assert mentions(refused.stderr, "train-submit-env", "`edit`")
    assert mentions(refused.stderr, "HF_TOKEN", "--secret NAME", "spec.worker.template")


def test_a_secret_that_submit_did_not_create_is_left_alone(fake):
    fake.put(SECRET, {"data": {"mine": "MQ=="}})
    before = fake.objects
    refused = submit("--env=HF_TOKEN")
    assert mentions(refused.stderr, "train-submit-env", "not created by", "--name") and fake.objects == before


@pytest.mark.parametrize("refused", [JOBS, SECRETS])
def test_a_failed_submission_leaves_nothing(fake, refused):
    def refuse_after_the_checks(method, what, name):
        if fake.api.objects and (method, what) == (
            "POST",
            "configmaps" if refused == JOBS else "backupsyncjobs",
        ):
            fake.refusals.append(("POST", refused, 403, status(403, "Forbidden", "quota")))

    fake.api.after = refuse_after_the_checks
    result = submit("--env=HF_TOKEN")
    assert result.exit_code == 2 and "quota" in result.stderr and fake.objects == {}


def test_a_lost_response_does_not_lose_the_secret(fake):
    def lose_the_creation(method, what, name):
        if (method, what) == ("POST", "secrets") and (
            "secrets",
            "team",
            "train-submit-env",
        ) in fake.api.objects:
            fake.api.after = lambda *_: None
            raise Refusal(504, "Timeout", "the answer was lost")

    fake.api.after = lose_the_creation
    assert submit("--env=HF_TOKEN").exit_code == 0
    assert fake.asked("GET", SECRET) and variables_in_pod(fake) == {"HF_TOKEN": "MADE-UP-1"}
