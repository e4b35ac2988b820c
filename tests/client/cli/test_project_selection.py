"""Which files `submit` uploads, and what it says about the others."""

import base64
import io
import os
import random
import subprocess
import tarfile
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml
from documents import manifest_text
from message_facts import mentions

from backupsync_client.cluster.project_upload import project_scan
from backupsync_client.cluster.project_upload.project_scan import MAX_PROJECT_BYTES

from .command_line import call


class Upload(NamedTuple):
    paths: set[str]
    spec: dict
    said: str

    def says(self, *facts):
        return any(all(fact in line for fact in facts) for line in self.said.splitlines())


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    write("train.py")


def write(*empty):
    for name in empty:
        put(name, "")


def put(name, content):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(
        content.encode() if isinstance(content, str) else random.Random(0).randbytes(content)
    )


def git(*arguments):
    return subprocess.run(["git", *arguments], check=True, capture_output=True, text=True).stdout


def upload(arguments):
    result = call(f"submit --dry-run {arguments}")
    assert result.exit_code == 0, result.output
    config_map, job = yaml.safe_load_all(result.stdout)
    if "archive" in job["spec"]["program"]:
        (archive,) = config_map["binaryData"].values()
        with tarfile.open(fileobj=io.BytesIO(base64.b64decode(archive))) as members:
            paths = {member.name + "/" * member.isdir() for member in members}
    else:
        items = job["spec"]["worker"]["template"]["spec"]["volumes"][-1]["configMap"]["items"]
        paths = {item["path"] + "*" * ("mode" in item) for item in items}
    return Upload(paths, job["spec"], result.stderr)


@pytest.mark.parametrize("argument", ["base.yaml", "--config=./base.yaml", "@base.yaml"])
def test_package_data_and_named_files_are_uploaded_outside_git(argument):
    put("train.py", "import shop")
    write(
        "shop/__init__.py", "shop/labels.txt", "base.yaml", "notes.md", "data/rows.csv", ".env", "../up.txt"
    )
    sent = upload(f"train.py {argument} data .env ../up.txt {'x' * 300}")
    assert sent.paths == {"train.py", "shop/__init__.py", "shop/labels.txt", "base.yaml"}
    assert sent.says("notes.md", "--project .") and sent.says("--include data")
    assert sent.says("secrets", ".env") and sent.says("../up.txt", "not uploaded")


def test_an_ignored_directory_is_no_package_data():
    put("train.py", "import datasets")
    put(".gitignore", "datasets/")
    write("datasets/prepare.py", "datasets/private.csv")
    assert upload("train.py").paths == {"train.py", "datasets/prepare.py"}


def test_a_work_tree_is_uploaded_as_git_sees_it():
    git("init")
    put(
        ".gitignore", "*.log\n/top.txt\nout/\n!out/a\ndata/**\n!data/keep\nraw/*\n!raw/small/\n!\n\\\n[z-a]\n"
    )
    put("sub/.gitignore", "!wanted.log\nlocal.txt\n")
    put("only/.gitignore", "*\n!*/\n!*.py\n")
    put(".git/info/exclude", "mine.txt")
    write("a.log", "top.txt", "local.txt", "mine.txt", "out/a", "out/forced", "data/keep", "data/rows")
    write(
        "sub/top.txt",
        "sub/wanted.log",
        "sub/b.log",
        "sub/local.txt",
        "raw/big",
        "raw/small/a",
        "raw/small/a.log",
    )
    write("raw/small/out/a", "only/deep/a.py", "only/deep/a.txt", "a 'b' \"c\" $(HOME) é.txt")
    git("add", "--force", "out/forced")
    sent = upload("train.py")
    assert sent.paths == set(git("ls-files", "-z", "-co", "--exclude-standard").split("\0")[:-1])
    assert sent.says("left out", ".gitignore", "a.log")


def test_environments_and_secrets_stay_here_unless_included():
    write("py/pyvenv.cfg", "conda/conda-meta/history", ".env", ".aws/config", "tls/ca.pem", "../.ssh/mine")
    write(".env.example", "env/cartpole.py", "tokenizer.json", "__pycache__/a.pyc")
    Path("harmless").symlink_to("../.ssh/mine")
    sent = upload("--project . --include tls/ca.pem train.py")
    assert sent.paths == {"train.py", ".env.example", "env/cartpole.py", "tokenizer.json", "tls/ca.pem"}
    assert sent.says("environment", "py/", "conda/") and sent.says("secrets", ".env", ".aws/", "harmless")


@pytest.mark.parametrize("option", ["--project .", "--program ."])
def test_links_are_followed_and_those_that_lead_nowhere_are_named(option):
    write("../common/rate.txt", "prepare.sh")
    Path("prepare.sh").chmod(0o755)
    for link, target in {"settings": "../common", "up": "..", "own": "own", "gone": "absent"}.items():
        Path(link).symlink_to(target)
    Path("../common/back").symlink_to("../project")
    os.mkfifo("pipe")
    sent = upload(f"{option} train.py")
    assert sent.paths == {"train.py", "settings/rate.txt", "prepare.sh*"}
    assert sent.says("link cycle", "up/", "own", "settings/back/") and sent.says("broken", "gone")
    assert sent.says("left out", "pipe")


@pytest.mark.parametrize("has_git", [True, False])
def test_a_link_is_left_out_like_its_target_unless_it_is_included(has_git):
    if has_git:
        git("init")
    put(".gitignore", "creds.txt\nprivate/")
    write("creds.txt", "private/deep/key.txt", "rows.csv", "kept.txt", "links/own.txt", "../.aws/sso/cache/a")
    targets = {
        "ignored": "creds.txt",
        "folder": "private",
        "inner": "private/deep/key.txt",
        "excluded": "rows.csv",
        "secret": "../.aws/sso/cache/a",
        "wanted": "creds.txt",
        "ordinary": "kept.txt",
    }
    for link, target in targets.items():
        Path("links", link).symlink_to(f"../{target}")
    sent = upload("--project . --exclude /rows.csv --include links/wanted train.py")
    assert {path for path in sent.paths if "/" in path} == {"links/own.txt", "links/wanted", "links/ordinary"}
    assert sent.says(".gitignore", "links/ignored", "links/folder/", "links/inner")
    assert sent.says("--exclude", "links/excluded") and sent.says("secrets", "links/secret")


def test_an_output_directory_exists_even_if_its_files_are_left_out():
    write("out/model.pt")
    assert upload("--project . --exclude '*.pt' train.py").paths == {"train.py", "out/"}


@pytest.mark.parametrize(
    ("options", "ignored"),
    [
        ("--program .", "data/"),
        ("--program . --exclude ./data", ""),
        ("--program configs --program train.py", ""),
        ("--program train.py --program configs", ""),
    ],
)
def test_a_project_can_be_submitted_without_its_data(options, ignored):
    write("configs/base.yaml")
    put("data/rows.csv", 3_000_000)
    put(".gitignore", ignored)
    assert upload(f"{options} train.py").paths - {".gitignore"} == {"train.py", "configs/base.yaml"}


def test_the_program_is_uploaded_even_if_it_is_ignored():
    git("init")
    put("train.py", "import local_settings")
    put(".gitignore", "local_*")
    write("local_settings.py", "local_data.csv")
    sent = upload("train.py")
    assert sent.paths == {"train.py", "local_settings.py", ".gitignore"}
    assert sent.says("uploaded anyway", "local_settings.py")
    assert "local_data.csv" not in upload("--program . train.py").paths


@pytest.mark.parametrize("in_git", [False, True])
@pytest.mark.parametrize("target", ["job.yaml", "-m digits.fit", "train.py", "--program . job.yaml"])
def test_the_programs_package_is_filtered_but_keeps_its_generated_code(target, in_git):
    if in_git:
        git("init")
    put("job.yaml", manifest_text("workers: 1"))
    put("train.py", "import digits")
    put("digits/__init__.py", "class Digits: ...")
    put(".gitignore", "credentials.json\nprivate.csv\n*_pb2.py\n*.so\nbuilt/\n")
    kept = {"fit.py", "labels.txt", "rows_pb2.py", "fast.abi3.so", "built/version.py", "built/kernel.so"}
    private = {"credentials.json", "secrets.yaml", "id_rsa", "private.csv", "built/log", "secrets/keys.py"}
    write(*(f"digits/{name}" for name in (*kept, *private, "mine.py", ".venv/lib/six.py")))
    sent = upload(f"--exclude mine.py {target}")
    in_package = {path.removeprefix("digits/") for path in sent.paths if path.startswith("digits/")}
    assert in_package == {"__init__.py", *kept}
    assert sent.says("left out", "secrets", "digits/id_rsa") and sent.says("left out", "digits/private.csv")
    includes = "--include digits/id_rsa --include digits/private.csv --include digits/secrets"
    included = upload(f"{includes} {target}")
    assert {"digits/id_rsa", "digits/private.csv", "digits/secrets/keys.py"} <= included.paths
    assert "digits/credentials.json" not in included.paths


def test_find_links_uploads_only_the_distributions_in_its_directory():
    put("requirements.txt", "--find-links .\nshop")
    put(".gitignore", "*.csv\n*.whl")
    write("shop-1-py3-none-any.whl", "private.csv")
    assert upload("--requirements requirements.txt train.py").paths == {"train.py", "shop-1-py3-none-any.whl"}


@pytest.mark.parametrize("target", ["tools/fit.py", "-m tools.fit", "job.yaml"])
def test_the_working_directory_is_the_local_one(target):
    git("init")
    write("tools/fit.py", "configs/a.yaml")
    put("job.yaml", manifest_text("workers: 1"))
    put("digits.py", "class Digits: ...")
    sent = upload(target)
    assert sent.paths == {"train.py", "tools/fit.py", "configs/a.yaml", "job.yaml", "digits.py"}
    assert sent.spec["program"].get("script", "tools/fit.py") == "tools/fit.py"


def test_nothing_around_the_scripts_work_tree_is_uploaded():
    git("init", "repo")
    write("repo/fit.py", "repo/a.yaml", "private.txt")
    assert upload("repo/fit.py").paths == {"repo/fit.py", "repo/a.yaml"}


def test_a_subdirectory_of_a_work_tree_follows_the_rules_above_it():
    git("init", "..")
    put("../.gitignore", "*.log")
    write("a.log", "a.yaml")
    sent = upload("train.py")
    assert sent.paths == {"train.py", "a.yaml"} and sent.says("work tree", "--project")


def test_a_project_over_the_limit_is_refused():
    git("init")
    write("big.bin", "a.yaml")
    os.truncate("big.bin", MAX_PROJECT_BYTES + 1)
    assert upload("--exclude big.bin train.py").paths == {"train.py", "a.yaml"}
    for option in ("", "--project .", "--program .", "--include big.bin"):
        refused = call(f"submit --dry-run {option} train.py")
        assert refused.exit_code == 2 and mentions(refused.stderr, option, "big.bin", "--exclude", "--mount")


@pytest.mark.parametrize("options", ["", "--project .", "--program .", "--program train.py --include data"])
def test_a_project_with_too_many_files_is_refused_and_never_cut(options, monkeypatch):
    git("init")
    images = {f"data/{label}/{number}.png" for label in range(4) for number in range(5)}
    write(*images)
    monkeypatch.setattr(project_scan, "MAX_FILES", 27)  # with train.py and six directories
    assert upload(f"{options} train.py").paths == {"train.py", *images}
    monkeypatch.setattr(project_scan, "MAX_FILES", 22)  # more than the files alone
    refused = call(f"submit --dry-run {options} train.py")
    assert (refused.exit_code, refused.stdout) == (2, "")
    assert mentions(refused.stderr, "22 files and directories", "data/3", "--exclude")


def test_a_dry_run_prints_the_whole_work_tree_or_nothing():
    git("init")
    put("data.bin", 300_000)
    sent = upload("train.py")
    assert sent.paths == {"train.py", "data.bin"} and sent.says("--server-side")
    put("data.bin", 2_000_000)
    refused = call("submit --dry-run train.py")
    assert (refused.exit_code, refused.stdout) == (2, "") and "omit --dry-run" in refused.stderr


def test_local_requirements_are_uploaded():
    put("requirements.txt", "-e .\nwheels/a-1-py3-none-any.whl")
    write("pyproject.toml", "wheels/a-1-py3-none-any.whl")
    assert "--project" in call("submit --dry-run --requirements requirements.txt train.py").stderr
    put(".gitignore", "wheels/")
    sent = upload("--project . --requirements requirements.txt train.py")
    assert sent.spec["program"]["requirements"] == ["./.", "./wheels/a-1-py3-none-any.whl"]
    assert "wheels/a-1-py3-none-any.whl" in sent.paths


def test_the_users_own_ignore_file_applies_but_no_outer_rule_in_a_submodule():
    git("init")
    write("private.txt", "top.json", "lib/tracked.json")
    git("init", "--separate-git-dir", ".git/lib", "lib")
    put(".gitignore", "*.json")
    put(".git/own-rules", "private.txt")
    git("config", "core.excludesFile", ".git/own-rules")
    assert upload("train.py").paths == {"train.py", ".gitignore", "lib/tracked.json"}


def test_a_rule_that_keeps_directories_does_not_keep_their_files():
    git("init")
    put(".gitignore", "data/**\n!data/**/\n!.gitkeep\n")
    write("data/raw/patients.csv", "data/raw/.gitkeep")
    sent = upload("train.py")
    assert sent.paths == {"train.py", ".gitignore", "data/raw/.gitkeep"}
    assert sent.says("left out", ".gitignore", "data/raw/patients.csv")
