"""Workers and restarted chiefs leave the job's files alone, and a job finds its own checkpoints."""

import pytest
from message_facts import mentions
from real_jobs.threaded_job import failed_with

pytestmark = pytest.mark.integration

HELPERS = """
import logging, shutil, tarfile, tempfile, time, numpy
from backupsync_worker.chief.distributed.collectives import barrier

def kill_once():
    if not os.path.exists("killed"):
        os.mkdir("killed")
        os.kill(os.getpid(), 9)

def train(out, victim=None):
    start = len(list(Path(out).glob("?.pt"))) if victim == "chief" else 0
    prepare(model)
    for step in range(start, 6):
        if step == 4 and victim == role:
            kill_once()
        optimizer.zero_grad()
        backward(lambda: model(torch.randn(3)).sum(), step=step)
        optimizer.step()
        if is_chief():
            torch.save(step, f"{out}/{step}.pt")
    torch.save((start, sorted(os.listdir(out))), "result.pt")

role = "chief" if is_chief() else "worker"
"""

CHANGES = """
def put(path):
    Path(path).write_text(role)
    return path

def update(path):
    with open(path, "r+") as file:
        assert file.read() == "chief"
        file.seek(0), file.write(role)

def create_again(path):
    Path(path).unlink()
    assert not os.path.exists(path) and Path(path).name not in os.listdir("out")
    with open(path, "x") as file:
        file.write(role)

def truncate(path):
    os.truncate(path, 0)
    with open(path, "a") as file:
        file.write(role)

def rename(path):
    os.rename(path, "renamed")
    assert Path("renamed").read_text() == "chief" and not Path(path).exists()
    put(path)

changes = [
    put, update, create_again, truncate, rename,
    lambda path: os.write(os.open(path, os.O_WRONLY), b"worker"),
    lambda path: print(role, end="", file=logging.FileHandler(path, "w").stream, flush=True),
    lambda path: shutil.copy2(put("source"), path, follow_symlinks=False),
    lambda path: os.replace(put("source"), path),
]
if is_chief():
    while not os.path.exists("early.log"):
        time.sleep(0.02)
early = open("early.log", "w", buffering=1)
if is_chief():
    print(role, file=early)
    os.mkdir("out")
    for name in (*range(len(changes)), "tensor", "array.npy", "archive"):
        put(f"out/{name}")
barrier()
if not is_chief():
    print(role, file=early), put("early.log")
    for index, change in enumerate(changes):
        change(f"out/{index}")
        assert Path(f"out/{index}").read_text() == role, index
    torch.save(1, "out/tensor"), numpy.save("out/array", 2), tarfile.open("out/archive", "w").close()
    assert (torch.load("out/tensor"), numpy.load("out/array.npy")) == (1, 2)
    shutil.move("out", "old")
    os.mkdir("out")
    assert not list(Path("out").glob("*")) and os.listdir("old")
    os.mkdir("partial"), put("partial/data"), os.rename("partial", "download")
    with tempfile.TemporaryDirectory(dir=".", prefix="scratch") as scratch:
        assert os.system(f"cp download/data {scratch}") == 0
train(".")
"""


def test_a_worker_sees_its_own_changes_but_the_chiefs_files_keep_their_content(scripts):
    scripts.train(HELPERS + CHANGES)
    directory = scripts.job.directory
    assert [path.read_bytes() for path in (directory / "out").iterdir()] == [b"chief"] * 12
    assert (directory / "early.log").read_text() == "chief\n"
    assert (directory / "download/data").read_text() == "worker"
    for pattern in ("scratch*", "partial", "source", "old", ".backupsync-*"):
        assert not list(directory.glob(pattern))
    assert not scripts.warnings


SUBPROCESSES = """
import subprocess

class Reader:
    opener, lister = open, os.listdir

def wait_for(name):
    while name not in Reader().lister("."):
        time.sleep(0.02)

if is_chief():
    wait_for("unpacked")
    assert os.listdir("data") == ["cats"]
    os.mkdir("out"), os.system("touch out/commit"), torch.save(1, "first.pt"), os.mkdir("saved")
else:
    shutil.rmtree("kept")
    subprocess.run("mkdir -p kept data/images && touch data/images/a data/archive", shell=True, check=True)
    os.mkdir("data/cats"), shutil.move("data/images/a", "data/cats"), os.rmdir("data/images")
    os.remove("data/archive"), os.mkdir("unpacked"), wait_for("saved")
    assert os.path.isdir("kept")
    shutil.rmtree("out"), Reader().opener("first.pt", "w").close(), os.remove("first.pt")
train(".")
assert os.listdir("out") == ["commit"] and torch.load("first.pt") == 1
"""


def test_a_worker_rearranges_what_its_subprocess_has_unpacked_but_not_the_chiefs_files(scripts):
    (scripts.job.directory / "kept").mkdir()
    scripts.train(HELPERS + SUBPROCESSES)


@pytest.mark.parametrize(("victim", "start"), [("worker", 0), ("chief", 4)])
def test_a_replaced_process_does_not_empty_the_output_directory(scripts, victim, start):
    (scripts.job.directory / "out/stale").mkdir(parents=True)
    lines = f"shutil.rmtree('out', ignore_errors=True); os.makedirs('out'); train('out', {victim!r})"
    assert scripts.train(HELPERS + lines) == (start, [f"{step}.pt" for step in range(6)])
    assert (scripts.job.directory / "killed").exists()


def test_a_loop_that_looks_in_a_new_directory_is_told_where_it_has_saved(scripts):
    message = scripts.failure(HELPERS + "os.mkdir(out := str(time.time_ns())); train(out, 'chief')")
    [newest] = scripts.job.directory.glob("*/3.pt")
    assert failed_with(scripts.job)[0] == "NoCheckpoint"
    assert mentions(message, str(newest), "job_uid()")


@pytest.mark.parametrize(
    "use",
    [
        "read()",
        "for _ in prepare(model, DataLoader(data, collate_fn=read))[1]:"
        " backward(lambda: model(torch.ones(3)).sum())",
    ],
    ids=["start-up", "loader"],
)
def test_a_worker_in_another_directory_names_the_file_that_it_misses(scripts, use):
    lines = f"""
os.makedirs(role, exist_ok=True), os.chdir(role)
if is_chief():
    Path("vocabulary.txt").touch()
barrier()
read = lambda *_: Path("vocabulary.txt").read_text()
{use}
train(".")
"""
    assert mentions(scripts.failure(HELPERS + lines), "vocabulary.txt", "shared storage")


def test_a_job_has_one_hydra_directory_even_if_its_chief_restarts(scripts):
    pytest.importorskip("hydra")
    lines = """
import hydra
sys.argv[1:] = ["hydra.run.dir=runs/${now:%H%M%S%f}", "hydra.job.chdir=true"]
result = Path("result.pt").absolute()
hydra.main(version_base=None)(lambda _: (train(".", "chief"), shutil.copy("result.pt", result)))()
"""
    assert scripts.train(HELPERS + lines)[0] == 4
    assert len(list(scripts.job.directory.glob("runs/*"))) == 1


def test_the_trainer_resumes_from_a_directory_with_the_time_in_its_name(scripts):
    pytest.importorskip("transformers")
    lines = """
from transformers import TrainerCallback, TrainingArguments
from backupsync.transformers import Trainer

class Model(nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Kill(TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        steps.append(state.global_step)
        if state.global_step == 3:
            kill_once()

steps = []
shutil.rmtree("runs", ignore_errors=True)
args = TrainingArguments(f"runs/{time.time_ns()}", max_steps=5, save_steps=2, use_cpu=True, report_to=[])
Trainer(Model(1, 1), args, train_dataset=[{"x": torch.ones(1)}] * 64, callbacks=[Kill]).train()
torch.save(steps, "result.pt")
"""
    assert scripts.train(HELPERS + lines) == [2, 3, 4]


def test_lightning_resumes_in_a_new_working_directory_and_shows_no_negative_epoch(scripts):
    pytest.importorskip("lightning")
    pytest.importorskip("rich")
    lines = """
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint, RichProgressBar

class Model(lightning.LightningModule):
    def training_step(self, batch):
        return self.net(batch[0]).mean()

    def configure_optimizers(self):
        return optimizer

    def on_before_optimizer_step(self, _):
        shown[self.global_step] = "".join(task.description.strip() for task in bar.progress.tasks)
        if self.global_step == 3:
            os.chdir(".."), kill_once()

os.mkdir(out := str(time.time_ns())), os.chdir(out)
module, bar, shown = Model(), RichProgressBar(), {}
module.net = model
callbacks = [bar, ModelCheckpoint(every_n_train_steps=2)]
lightning.Trainer(strategy="backupsync", max_steps=4, callbacks=callbacks, logger=False).fit(module, loader)
torch.save(shown, "result.pt")
"""
    shown = scripts.train(HELPERS + lines)
    assert list(shown) == [2, 3]
    assert shown[3].endswith("Epoch 0")


def test_libraries_keep_their_caches_locks_and_archives(scripts):
    pytest.importorskip("datasets")
    lines = """
import datasets, filelock, pickle
from safetensors.torch import load_file, save_file

with filelock.FileLock("guard"):
    os.makedirs("raw", exist_ok=True)
    Path("raw/rows.csv").write_text("x\\n1\\n2\\n")
    shutil.unpack_archive(shutil.make_archive("raw", "gztar", "raw"), "unpacked")
    shutil.copytree("unpacked", "copied", dirs_exist_ok=True)
    rows = datasets.Dataset.from_csv("copied/rows.csv", cache_dir="cache")
    rows.map(lambda row: {"x": 2 * row["x"]}, load_from_cache_file=False).save_to_disk("rows")
    assert list(datasets.load_from_disk("rows")["x"]) == [2, 4]
    save_file({role: torch.ones(1)}, "tensors")
    assert list(load_file("tensors")) == [role]
assert pickle.loads(pickle.dumps((open, os.stat))) == (open, os.stat)
assert len(list(DataLoader(data, num_workers=1, multiprocessing_context="fork"))) == len(data)
model.compile(backend="eager")
train(".")
assert list(load_file("tensors")) == ["chief"]
"""
    scripts.train(HELPERS + lines, workers=2)
    assert "exited with code 70" not in scripts.job.output


def test_every_process_may_create_the_same_directory_unless_it_has_earlier_results(scripts):
    (scripts.job.directory / "earlier").mkdir()
    (scripts.job.directory / "earlier" / "model.pt").touch()
    message = scripts.failure("""
        import time
        while is_chief() and not os.path.exists("run/worker first"):
            time.sleep(0.01)
        os.makedirs("run/worker first")
        if is_chief():
            Path("run/chief first").mkdir()
        backupsync.broadcast(None)
        if not is_chief():
            Path("run/chief first").mkdir()
            Path("passed").touch()
        while not os.path.exists("passed"):
            time.sleep(0.01)
        os.makedirs("earlier")
        backupsync.broadcast(None)
    """)
    assert "FileExistsError" in message
    assert "earlier" in message


DATABASES = """
import sqlite3
from contextlib import closing

def create(name, **options):
    with closing(sqlite3.connect(name, **options)) as database:
        database.executescript(f"pragma journal_mode=wal; create table t as select '{role}'")

def read(name):
    with closing(sqlite3.dbapi2.connect(database=name)) as database:
        return database.execute("select * from t").fetchone()[0]

if is_chief():
    while not os.path.exists("shared.db"):
        time.sleep(0.02)
    create("chief.db"), create("shared.db")
else:
    sqlite3.connect("shared.db").close()
barrier()
if not is_chief():
    for _ in range(2):
        create("own.db"), os.remove("own.db"), create(":memory:"), create("file:m.db?mode=memory", uri=True)
        create("file:own%201.db?mode=rwc", uri=True), os.rename("own 1.db", "old.db"), os.remove("old.db")
        os.mkdir("cache"), create(Path("cache/own.db")), shutil.rmtree("cache")
    for name in ("chief.db", "shared.db"):
        assert read(name) == "chief"
        os.remove(name), create(name)
        assert read(name) == "worker"
train(".")
assert read("chief.db") == read("shared.db") == "chief"
"""


def test_a_worker_deletes_and_recreates_databases_but_the_chief_keeps_its_own(scripts):
    _, names = scripts.train(HELPERS + DATABASES)
    assert [name for name in names if ".db" in name or ":" in name] == ["chief.db", "shared.db"]
