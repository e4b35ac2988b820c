"""The base and name of each image, and the properties of every Dockerfile."""

import re
import subprocess
from pathlib import Path

import pytest
from images import __main__ as building
from images import bases
from images.tool import Tool, ToolError

ROOT = Path(__file__).parents[2]
DOCKERFILES = [ROOT / folder / "Dockerfile" for folder in building.FOLDERS.values()]
each_dockerfile = pytest.mark.parametrize("path", DOCKERFILES, ids=lambda path: path.parent.name)


class Recorder(Tool):
    """A fake build tool that records its calls."""

    def __init__(self, name="docker"):
        super().__init__(name)
        self.built = {}

    def build(self, dockerfile, context, tag, arguments, platform=""):
        self.built[tag] = (dockerfile, dict(arguments))

    def size(self, tag):
        return "1 GB"

    def has(self, tag):
        return True


def arguments_of(role, tool="docker", **environment):
    return building.base_arguments(Recorder(tool), role, environment)


def test_the_dockerfile_of_each_role_is_built_under_its_name():
    tool = Recorder()
    names = building.build(tool, {"REGISTRY": "registry.example/team", "TAG": "7", "EXTRAS": "worker"})
    assert names == [f"registry.example/team/backupsync-{role}:7" for role in building.FOLDERS]
    assert [dockerfile for dockerfile, _ in tool.built.values()] == DOCKERFILES
    assert [arguments.get("EXTRAS") for _, arguments in tool.built.values()] == [None, None, "worker"]


def test_by_default_images_stay_local_and_are_tagged_with_the_version():
    names = building.build(Recorder(), {})
    assert names[0] == f"localhost/backupsync-operator:{building.project_version()}"


def test_labels_and_package_index_settings_are_passed_on():
    tool = Recorder()
    building.build(
        tool, {"SOURCE": "https://git.example", "PIP_INDEX_URL": "https://index.example", "X": "1"}
    )
    for _, arguments in tool.built.values():
        assert arguments["SOURCE"] == "https://git.example"
        assert arguments["PIP_INDEX_URL"] == "https://index.example"
        assert {"VERSION", "REVISION"} <= arguments.keys()
        assert not {"X", "PIP_CERT"} & arguments.keys()


@pytest.mark.parametrize("role", building.FOLDERS)
def test_docker_and_podman_take_the_dockerfiles_own_base(role):
    assert arguments_of(role) == arguments_of(role, "podman") == {}


def test_a_base_that_is_named_is_taken():
    assert arguments_of("worker", PYTHON_IMAGE="p") == {"PYTHON_IMAGE": "p"}
    assert arguments_of("operator", "buildah", PYTHON_IMAGE="p") == {"PYTHON_IMAGE": "p"}
    assert arguments_of("worker", TORCH_IMAGE="t", PYTHON_IMAGE="p") == {"PYTHON_IMAGE": "t"}
    assert arguments_of("operator", TORCH_IMAGE="t") == {}


def test_a_cuda_base_for_the_worker_leaves_the_aggregator_alone():
    assert arguments_of("worker", WORKER_BASE="cuda", TORCH_IMAGE="t") == {"PYTHON_IMAGE": "cuda"}
    assert arguments_of("aggregator", WORKER_BASE="cuda") == {}


def test_buildah_makes_the_bases_itself_where_it_can(monkeypatch):
    monkeypatch.setattr(bases, "can_build", lambda: True)
    assert arguments_of("aggregator", "buildah") == {"PYTHON_IMAGE": bases.TORCH}
    assert arguments_of("operator", "buildah") == {"PYTHON_IMAGE": bases.PYTHON, "BUILD_IMAGE": bases.TORCH}
    monkeypatch.setattr(bases, "can_build", lambda: False)
    assert arguments_of("operator", "buildah") == {}


def test_a_torch_backend_for_gpus_is_not_built_on_debians_torch(monkeypatch):
    monkeypatch.setattr(bases, "can_build", lambda: True)
    assert arguments_of("worker", "buildah", TORCH_BACKEND="cu126") == {}
    assert arguments_of("worker", "buildah", TORCH_BACKEND="cpu") == {"PYTHON_IMAGE": bases.TORCH}
    assert arguments_of("aggregator", "buildah", TORCH_BACKEND="cu126") == {"PYTHON_IMAGE": bases.TORCH}


def test_each_tools_failure_is_reported_when_none_works(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ToolError, match=r"docker: is not installed\n  podman: .*\n  buildah: is not"):
        Tool.found()
    with pytest.raises(ToolError, match=r"BUILDER = 'kaniko'.*docker, podman, buildah"):
        Tool.found("kaniko")


@each_dockerfile
def test_every_image_runs_with_a_numeric_uid_on_a_read_only_root(path):
    final = path.read_text().rpartition("\nFROM ")[2]
    assert "USER 65532:65532\n" in final
    assert re.search(r'^ENTRYPOINT \["python3", "-P", "-m", "backupsync_\w+"\]$', final, re.MULTILINE)
    assert "PYTHONDONTWRITEBYTECODE=1" in final
    assert "HOME=/tmp" in final
    assert "RUN" not in final, "the final stage should contain no build steps"
    labels = set(re.findall(r"org\.opencontainers\.image\.(\w+)=", final))
    assert {"title", "description", "licenses", "version", "revision", "source"} == labels


@each_dockerfile
def test_the_base_can_be_chosen_and_no_host_is_named(path):
    text = path.read_text()
    stages = set(re.findall(r"^FROM \S+ AS (\w+)$", text, re.MULTILINE))
    outside = set(re.findall(r"^FROM (\S+)", text, re.MULTILINE)) - stages
    assert "${PYTHON_IMAGE}" in outside <= {"${PYTHON_IMAGE}", "${BUILD_IMAGE}"}
    assert "://" not in text


@each_dockerfile
def test_dockerignore_allows_every_copied_path(path):
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    let_through = {line[1:] for line in ignored if line.startswith("!")}
    for line in re.findall(r"^COPY (?!--from)(.*) \S+$", path.read_text(), re.MULTILINE):
        for source in line.split():
            assert any(
                Path(one).is_relative_to(source) or Path(source).is_relative_to(one) for one in let_through
            ), source


@pytest.mark.parametrize(
    ("has_library", "packages", "installed"),
    [
        pytest.param(False, "", {"libibverbs1", "ibverbs-providers"}, id="slim"),
        pytest.param(True, "libibverbs1", {"ibverbs-providers"}, id="no providers"),
        pytest.param(True, "libibverbs1 ibverbs-providers", set(), id="complete"),
        pytest.param(True, "", set(), id="a vendor's library"),
    ],
)
def test_the_worker_gets_the_verbs_libraries_that_its_base_lacks(has_library, packages, installed):
    text = (ROOT / "worker_image/Dockerfile").read_text().replace("\\\n", "")
    (command,) = re.findall(r"(?m)^RUN (.*apt-get install.*)", text)
    choice = command.partition("if [ -z")[0]
    library = "libibverbs.so.1 (libc6,x86-64)" if has_library else ""
    base = f'ldconfig() {{ echo "{library}"; }}; dpkg() {{ echo "{packages}" | grep -qw "$2"; }}'
    missing = subprocess.check_output(["sh", "-c", f"{base}; {choice} echo $missing"], text=True)
    assert {name for name in missing.split() if "verbs" in name} == installed
