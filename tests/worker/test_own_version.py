"""A DDP rank that starts after an edit runs the job's own version of the program, or is refused."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from message_facts import mentions

pytestmark = pytest.mark.integration

RANK = """
import os, sys
from pathlib import Path
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.import_path import prepend_import_path, resolve_links
from backupsync.runtime.working_directory import enter_working_directory
from backupsync_worker.runtime.own_version.program import OwnVersion, ProgramLocation

directory, copies, work, upload = sys.argv[1:]
common = dict(job="j", uid="u", manifest={}, key_file="", endpoint="", rank=0, attempt=1)
launch = WorkerLaunch(
    **common, program_directory=directory, program_copies=copies, working_directory=work, upload=upload
)
directory = enter_working_directory(launch).program_directory
script = Path("train.py").absolute()
version = OwnVersion(ProgramLocation(copies, directory, str(script), None, os.getcwd()), sys.exit)
version.start_rank(is_first=True)
prepend_import_path(resolve_links(script).parent)
__file__ = str(script)
exec(compile(version.own_source(script) or script.read_bytes(), script, "exec"))
version.end_step()
"""
"""Starts the script as a rank does, without torch."""


class Project:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.directory = root / "program"
        self.directory.mkdir()

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)

    def publish(self, version: str, files: dict[str, str]) -> None:
        """Write a version of a ConfigMap, as the kubelet does."""
        self.write({f"{version}/{name}": text for name, text in files.items()})
        for link, target in {"..data": version, **{name: f"..data/{name}" for name in files}}.items():
            (self.directory / link).unlink(missing_ok=True)
            (self.directory / link).symlink_to(target)

    def run(self, *, in_pod: bool = False, upload: str = "", resumes: int = 0) -> str:
        """Return the output of a rank, or its error."""
        work = str(self.root / "work") if in_pod else ""
        arguments = [str(self.directory), str(self.root / "copies" / str(resumes)), work, upload]
        result = subprocess.run(
            [sys.executable, "-P", "-c", RANK, *arguments],
            cwd=self.directory,
            env=os.environ | {"PYTHONDONTWRITEBYTECODE": "1"},
            capture_output=True,
            text=True,
            check=False,
        )
        return (result.stderr if result.returncode else result.stdout).strip()


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_modules_come_back_wherever_they_were_imported_from_and_show_their_own_source(project):
    script = """
import inspect, sys
sys.path.insert(0, "src/../lib")
import added, namespace.inner, package.inner
print(added.f(), namespace.inner.f(), package.inner.f(), inspect.getsource(added.f))
"""
    modules = ("lib/added.py", "namespace/inner.py", "package/inner.py", "package/__init__.py")
    project.write({"train.py": script, "src/empty": ""} | dict.fromkeys(modules, "def f(): return 1"))
    assert project.run() == "1 1 1 def f(): return 1"
    project.write(dict.fromkeys(modules, "def f(): return 2"))
    shutil.rmtree(project.directory / "package")
    assert project.run() == "1 1 1 def f(): return 1"


def test_a_resume_takes_up_the_edit_and_removes_the_earlier_copies(project):
    project.write({"train.py": "print(1)"})
    project.run()
    project.write({"train.py": "print(2)"})
    assert (project.run(), project.run(resumes=1)) == ("1", "2")
    assert [path.name for path in (project.root / "copies").iterdir()] == ["1"]


@pytest.mark.parametrize("upload", ["", "uid"], ids=["linked", "uploaded"])
def test_a_new_pod_runs_the_first_version_of_an_edited_config_map(project, upload):
    script = "import model; print(1, model.VALUE); Path(__file__).with_name('saved').write_text('x')"
    project.publish("..1", {"train.py": script, "model.py": "VALUE = 1"})
    assert project.run(in_pod=True, upload=upload) == "1 1"
    (project.root / "work/saved").unlink()
    project.publish("..2", {"train.py": "print(2)", "model.py": "VALUE = 2"})
    assert project.run(in_pod=True, upload=upload) == "1 1"
    assert (project.root / "work/saved").exists()
    assert project.run(in_pod=True, upload=upload, resumes=1) == "2"


def test_an_edited_configuration_is_refused_in_a_pod_unless_it_was_uploaded(project):
    files = {"train.py": "print(open('a.yaml').read())", "a.yaml": "1"}
    for upload, resumes in (("", 0), ("uid", 1)):
        project.publish(f"..1{upload}", files)
        assert project.run(in_pod=True, upload=upload, resumes=resumes) == "1"
        project.publish(f"..2{upload}", files | {"a.yaml": "2"})
        output = project.run(in_pod=True, upload=upload, resumes=resumes)
        assert output == "1" if upload else mentions(output, "a.yaml", "undo the change")


@pytest.mark.parametrize("script", ["exec(open('a.py').read())", "import runpy; runpy.run_path('a.py')"])
def test_edited_code_that_is_not_imported_is_refused(project, script):
    project.write({"train.py": script, "a.py": "print(1)"})
    assert project.run() == "1"
    project.write({"a.py": "print(2)\r\n"})
    assert mentions(project.run(), "a.py", "undo the change", "--resume")


def test_source_files_that_the_script_only_logs_may_change(project):
    script = "import model; print(model.VALUE, [Path(name).read_text() for name in ('model.py', 'plot.py')])"
    project.write({"train.py": script, "model.py": "VALUE = 1", "plot.py": "old"})
    assert project.run() == "1 ['VALUE = 1', 'old']"
    project.write({"model.py": "VALUE = 2", "plot.py": "new"})
    assert project.run() == "1 ['VALUE = 2', 'new']"


def test_what_the_job_writes_or_only_archives_may_change(project):
    script = """
import shutil, subprocess
step = int(Path("last/state.yaml").read_text()) + 1
shutil.rmtree("last")
subprocess.run(f"mkdir new; echo {step} > new/state.yaml", shell=True)
os.rename("new", "last")
Path("generated.py").write_text(f"STEP = {step}")
shutil.copy("other.yaml", "backup")
import generated
print(generated.STEP)
"""
    project.write({"train.py": script, "last/state.yaml": "0", "generated.py": "", "other.yaml": "1"})
    assert project.run() == "1"
    project.write({"other.yaml": "2"})
    assert (project.run(), project.run()) == ("2", "3")


def test_a_module_that_another_program_generates_at_the_start_is_not_taken_from_before(project):
    script = "os.system('echo VALUE = 1 > generated.py'); import generated; print(generated.VALUE)"
    project.write({"train.py": script, "generated.py": "VALUE = 0"})
    assert (project.run(), project.run()) == ("1", "1")


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_child_process_runs_the_first_version_and_may_shadow_a_standard_module(project, method):
    script = f"""
import multiprocessing, statistics

def show():
    print(1, statistics.VALUE)

if __name__ == "__main__":
    child = multiprocessing.get_context("{method}").Process(target=show)
    child.start()
    child.join()
"""
    project.write({"train.py": script, "statistics.py": "VALUE = 1"})
    assert project.run() == "1 1"
    project.write({"train.py": script.replace("(1,", "(2,"), "statistics.py": "VALUE = 2"})
    assert project.run() == "1 1"


def test_code_that_is_first_run_by_its_path_after_an_edit_does_not_fail_the_job(project):
    script = "version.end_step(); os.system('cp edit a.py'); import runpy; runpy.run_path('a.py')"
    project.write({"train.py": script, "a.py": "print(1)", "edit": "print(2)"})
    assert project.run() == "2"


def test_a_relative_import_path_stays_covered_when_the_caches_are_invalidated(project):
    script = """
import importlib
sys.path.insert(0, "lib")
import first
importlib.invalidate_caches()
import second
"""
    project.write({"train.py": script, "lib/first.py": "", "lib/second.py": "print(1)"})
    assert project.run() == "1"
    project.write({"lib/second.py": "print(2)"})
    assert project.run() == "1"


def test_another_program_runs_the_current_version_also_in_its_children(project):
    other = """
import multiprocessing, model

if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process().start()
print(model.VALUE)
"""
    script = "import model, subprocess; subprocess.run([sys.executable, 'other.py'])"
    project.write({"train.py": script, "other.py": other, "model.py": "VALUE = 1"})
    assert project.run() == "1\n1"
    project.write({"model.py": "VALUE = 2"})
    assert project.run() == "2\n2"
