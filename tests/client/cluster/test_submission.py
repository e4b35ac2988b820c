"""Submitting a manifest: packing the program, the order of requests, and failures."""

import base64

import pytest
from documents import manifest_text
from kubernetes_fakes.api_errors import Refusal, status
from message_facts import mentions

from backupsync.errors import BackupSyncError
from backupsync.spec import ManifestError, ProgramSpec
from backupsync_client.cluster import Conflict, Forbidden, Invalid
from backupsync_client.cluster.project_upload.program_configmap import (
    config_map,
    find_program,
    keys_of,
    mounts_program,
    with_program,
)
from backupsync_client.cluster.submission import read_submission

from .cluster_objects import JOB, JOBS, job_object

MANIFEST = manifest_text("workers: 2, backupWorkers: 1", iterations=20, batch_size=8)
OTHER = """
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {a: b}
---"""
MOUNTED = """
  worker:
    template:
      spec:
        containers: [{name: worker, volumeMounts: [{name: mine, mountPath: /program/}]}]
        volumes: [{name: mine, configMap: {name: settings}}]
"""
CONFIG_MAPS = "/api/v1/namespaces/team/configmaps"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "job.yaml").write_text(MANIFEST)
    (tmp_path / "digits.py").write_text("class Digits: ...\n")
    return tmp_path


def test_a_manifest_is_sent_as_written_with_its_program_beside_it(client, fake, folder):
    job = client.submit(folder / "job.yaml")
    assert (job.name, job.namespace, job.uid, job.state) == ("digits", "team", "uid-digits", "Pending")
    writes = [(r.method, r.path, r.query.get("dryRun")) for r in fake.requests if r.method != "GET"]
    assert writes == [
        ("POST", JOBS, "All"),
        ("POST", CONFIG_MAPS, None),
        ("POST", JOBS, None),
        ("PATCH", f"{CONFIG_MAPS}/digits-program", None),
    ]
    sent = fake.asked("POST", JOBS)[1]
    assert sent.query["fieldValidation"] == "Strict"
    assert "backupsync" not in sent.body["metadata"].get("labels", {})
    assert "runPolicy" not in sent.body["spec"], "defaults are the API server's to fill in"
    program = fake.objects[f"{CONFIG_MAPS}/digits-program"]
    assert program["data"] == {"digits.py": "class Digits: ...\n"}
    [owner] = program["metadata"]["ownerReferences"]
    assert (owner["kind"], owner["name"], owner["uid"]) == ("BackupSyncJob", "digits", "uid-digits")
    pod = sent.body["spec"]["worker"]["template"]["spec"]
    assert pod["containers"] == [
        {"name": "worker", "volumeMounts": [{"name": "program", "mountPath": "/program", "readOnly": True}]}
    ]
    items = [{"key": "digits.py", "path": "digits.py"}]
    assert pod["volumes"] == [{"name": "program", "configMap": {"name": "digits-program", "items": items}}]


def test_nothing_is_created_when_the_api_server_refuses_the_job(client, fake, folder):
    causes = [{"field": "spec.aggregation", "message": "too many"}]
    fake.refusals.append(("POST", JOBS, 422, status(422, "Invalid", "no", causes)))
    with pytest.raises(Invalid, match=r"spec.aggregation: too many"):
        client.submit(folder / "job.yaml")
    assert fake.objects == {}
    assert len(fake.requests) == 1


def test_a_misspelt_field_of_a_template_is_refused_before_anything_is_sent(client, fake, folder):
    claim = "  checkpoint: {volumeClaimTemplate: {spec: {storageClass: fast}}}\n"
    (folder / "job.yaml").write_text(MANIFEST + claim)
    with pytest.raises(ManifestError, match=r"volumeClaimTemplate.spec.storageClass: .*`storageClassName`"):
        client.submit(folder / "job.yaml")
    assert fake.requests == []


def test_a_name_that_is_taken_leaves_the_running_jobs_program_alone(client, fake, folder):
    fake.put(JOB, job_object("Running"))
    with pytest.raises(Conflict, match=r"digits.*team.*already exists.*delete"):
        client.submit(folder / "job.yaml")
    assert f"{CONFIG_MAPS}/digits-program" not in fake.objects


def test_the_config_map_of_an_earlier_job_is_recreated_not_updated(client, fake, folder):
    client.submit(folder / "job.yaml")
    path = f"{CONFIG_MAPS}/digits-program"
    left = fake.objects[path]
    fake.remove(JOB)
    fake.put(path, left | {"metadata": left["metadata"] | {"uid": "old"}})  # it is not collected yet
    (folder / "digits.py").write_text("class Digits: new = True\n")
    client.submit(folder / "job.yaml")
    [deletion] = fake.asked("DELETE")
    assert (deletion.path, deletion.body) == (path, {"preconditions": {"uid": "old"}})
    assert fake.objects[path]["data"] == {"digits.py": "class Digits: new = True\n"}


def test_a_config_map_that_submit_did_not_create_is_left_alone(client, fake, folder):
    fake.put(f"{CONFIG_MAPS}/digits-program", {"data": {"mine": "1"}})
    with pytest.raises(Conflict, match=r"ConfigMap digits-program.*team.*not created by"):
        client.submit(folder / "job.yaml")
    assert fake.objects[f"{CONFIG_MAPS}/digits-program"]["data"] == {"mine": "1"}
    assert JOB not in fake.objects


def test_a_job_that_cannot_be_created_leaves_no_program(client, fake, folder):
    def use_the_quota_up(method, what, name):
        if (method, what) == ("POST", "configmaps"):
            fake.refusals.append(("POST", JOBS, 403, status(403, "Forbidden", "quota")))

    fake.api.after = use_the_quota_up
    with pytest.raises(Forbidden, match="quota"):
        client.submit(folder / "job.yaml")
    assert fake.objects == {}


def test_a_submission_survives_any_lost_response(client, fake, folder):
    """A request that took effect is not repeated, and its object is not mistaken for a foreign one."""
    dry_run = ("POST", "backupsyncjobs")
    seen = []

    def lose_the_first(method, what, name):
        seen.append((method, what))
        if seen.count((method, what)) == 1 + ((method, what) == dry_run):
            raise Refusal(504, "Timeout", "the answer was lost")

    fake.api.after = lose_the_first
    assert client.submit(folder / "job.yaml").uid == "uid-digits"
    assert len(set(seen)) == 4, "including the ConfigMap whose response was lost"
    [owner] = fake.objects[f"{CONFIG_MAPS}/digits-program"]["metadata"]["ownerReferences"]
    assert owner["uid"] == "uid-digits"


def test_every_manifest_error_is_found_before_contacting_the_cluster(client, fake, folder):
    (folder / "job.yaml").write_text(
        MANIFEST.replace("workers: 2", "workers: 0").replace("lr: 0.1", "lr: -1")
    )
    with pytest.raises(ManifestError) as raised:
        client.submit(folder / "job.yaml")
    assert len(raised.value.problems) == 2
    assert fake.requests == []


def test_other_documents_of_the_manifest_are_applied_before_the_job(client, fake, folder):
    (folder / "job.yaml").write_text(OTHER + MANIFEST.rstrip() + MOUNTED)
    client.submit(folder / "job.yaml")
    applied = fake.asked("PATCH")
    assert [r.path for r in applied] == [f"{CONFIG_MAPS}/settings"]
    assert applied[0].content_type == "application/apply-patch+yaml"
    assert applied[0].query == {"fieldManager": "backupsync-cli", "force": "true"}
    assert fake.requests.index(applied[0]) < fake.requests.index(fake.asked("POST", JOBS)[1])


def test_a_document_of_a_kind_that_the_cluster_does_not_know_is_named(client, fake, folder):
    strange = OTHER.replace("ConfigMap", "Oddity")
    for version in ("v1", "odd.example/v1"):
        (folder / "job.yaml").write_text(strange.replace("v1", version) + MANIFEST)
        with pytest.raises(Invalid, match=rf"Oddity settings.*no resource.*{version}"):
            client.submit(folder / "job.yaml")


def test_namespaces_that_contradict_each_other_are_refused(folder):
    path = folder / "job.yaml"
    path.write_text(MANIFEST.replace("{name: digits}", "{name: digits, namespace: mine}"))
    assert read_submission(path, None, "usual").job["metadata"]["namespace"] == "mine"
    assert read_submission(path, "mine", "usual").job["metadata"]["namespace"] == "mine"
    with pytest.raises(BackupSyncError, match=r"metadata.namespace is mine, but --namespace is yours"):
        read_submission(path, "yours", "usual")


def test_a_template_that_brings_its_program_is_left_alone(folder):
    path = folder / "job.yaml"
    path.write_text(MANIFEST.rstrip() + MOUNTED)
    submission = read_submission(path, None, "team")
    assert submission.program is None
    assert "not uploaded" in submission.program_source
    with pytest.raises(BackupSyncError, match=r"the manifest's worker template already mounts /program"):
        read_submission(path, None, "team", program=folder / "digits.py")
    path.write_text(MANIFEST)
    assert read_submission(path, None, "team", pack=False).program is None


def test_a_model_that_will_not_outlive_its_pod_causes_a_warning(folder):
    assert read_submission(folder / "job.yaml", None, "team").note == ""
    container = (
        "{name: aggregator, volumeMounts: [{name: unkept, mountPath: /var/run/backupsync/checkpoint}]}"
    )
    pod = f"{{containers: [{container}], volumes: [{{name: unkept, emptyDir: {{}}}}]}}"
    (folder / "job.yaml").write_text(f"{MANIFEST.rstrip()}\n  aggregator: {{template: {{spec: {pod}}}}}\n")
    assert "deleted with the aggregator's pod" in read_submission(folder / "job.yaml", None, "team").note


def test_a_custom_image_provides_the_program_unless_one_is_given(folder):
    own = "\n  worker: {template: {spec: {containers: [{name: worker, image: mine}]}}}\n"
    (folder / "job.yaml").write_text(MANIFEST.rstrip() + own)
    assert read_submission(folder / "job.yaml", None, "team").program is None
    named = read_submission(folder / "job.yaml", None, "team", program=folder / "digits.py")
    assert named.program is not None
    assert named.job["spec"]["worker"]["template"]["spec"]["containers"][0]["image"] == "mine"


def test_a_program_that_is_not_next_to_the_manifest_is_assumed_to_be_in_the_image(folder):
    (folder / "digits.py").unlink()
    submission = read_submission(folder / "job.yaml", None, "team")
    assert submission.program is None
    assert "digits:Digits is not next to the manifest" in submission.program_source


def test_a_packed_program_conflicts_with_a_config_map_of_the_same_name(folder):
    (folder / "job.yaml").write_text(OTHER.replace("settings", "digits-program") + MANIFEST)
    with pytest.raises(BackupSyncError, match=r"ConfigMap digits-program.*needs that name"):
        read_submission(folder / "job.yaml", None, "team")


def test_the_program_beside_a_manifest_is_a_module_a_package_or_a_script(folder):
    manifest = folder / "job.yaml"
    assert find_program(manifest, ProgramSpec(entrypoint="digits:Digits")) == folder / "digits.py"
    assert find_program(manifest, ProgramSpec(entrypoint="absent:Digits")) is None
    assert find_program(manifest, ProgramSpec(script="digits.py")) == folder / "digits.py"
    assert find_program(manifest, ProgramSpec(script="../digits.py")) is None
    (folder / "package").mkdir()
    (folder / "package" / "net.py").write_text("")
    assert find_program(manifest, ProgramSpec(entrypoint="package.net:Net")) == folder / "package"


def test_the_python_client_names_the_files_that_it_leaves_out_of_a_package(client, fake, folder):
    (folder / "digits.py").unlink()
    (folder / ".gitignore").write_text("private.csv")
    for name in ("sub/a.py", "__pycache__/a.pyc", "id_rsa", "private.csv"):
        (folder / "digits" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "digits" / name).write_text("a")
    with pytest.warns(UserWarning, match="left out") as warned:
        client.submit(folder / "job.yaml")
    assert mentions(" ".join(str(warning.message) for warning in warned), "private.csv", "id_rsa")
    assert fake.objects[f"{CONFIG_MAPS}/digits-program"]["data"] == {"digits_sub_a.py": "a"}


def test_config_map_keys_are_unique():
    keys = keys_of({"a/b.py": b"", "a_b.py": b"", "ä.py": b""})
    assert keys == {"a/b.py": "a_b.py", "a_b.py": "a_b.py.2", "ä.py": "_.py"}


def test_binary_files_are_packed_too():
    packed = config_map("digits", "team", {"w.bin": b"\xff\x00", "a.py": b"x"})
    assert packed["data"] == {"a.py": "x"}
    assert base64.b64decode(packed["binaryData"]["w.bin"]) == b"\xff\x00"


@pytest.mark.parametrize("name", ["absent.py", "empty"])
def test_a_missing_or_empty_program_is_refused(folder, name):
    (folder / "empty").mkdir()
    with pytest.raises(BackupSyncError, match=f"--program .*{name}: (no such file|contains no files)"):
        read_submission(folder / "job.yaml", None, "team", program=folder / name)


def test_a_template_keeps_its_contents():
    template = {
        "metadata": {"labels": {"a": "b"}},
        "spec": {
            "nodeSelector": {"gpu": "yes"},
            "volumes": [{"name": "data", "emptyDir": {}}],
            "containers": [{"name": "side"}, {"name": "worker", "env": [{"name": "X", "value": "1"}]}],
        },
    }
    job = job_object() | {"spec": job_object()["spec"] | {"worker": {"template": template}}}
    found = with_program(job, {"a.py": b""})["spec"]["worker"]["template"]
    assert found["metadata"] == template["metadata"]
    assert found["spec"]["nodeSelector"] == {"gpu": "yes"}
    assert [v["name"] for v in found["spec"]["volumes"]] == ["data", "program"]
    side, worker = found["spec"]["containers"]
    assert side == {"name": "side"}
    assert worker["env"] == [{"name": "X", "value": "1"}]
    assert "volumeMounts" not in template["spec"]["containers"][1], "the user's manifest is not modified"
    assert mounts_program(found)
    assert not mounts_program(template)
    template["spec"]["volumes"][0]["name"] = "program"
    with pytest.raises(BackupSyncError, match="rename that volume"):
        with_program(job, {"a.py": b""})
