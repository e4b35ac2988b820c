"""Loader processes give the same data as the worker, prefetch it, and exit with the worker."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import psutil
import pytest
import torch
from message_facts import mentions
from torch.utils.data import DataLoader, default_collate
from torch.utils.data._utils.collate import default_collate_fn_map
from waiting import eventually, runs

from backupsync.errors import ProgramError
from backupsync.spec.training import LoaderSpec
from backupsync_worker.checks.data_checks import DataChecks
from backupsync_worker.data.batches import Batches, EndOfData
from backupsync_worker.data.loader_pool import LoaderDied

from .test_loader_channel import batch_mappings, count_open_files, is_shared

MODULE = """
import os, random, time
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset


class Augmented(Dataset):
    def __init__(self, log=None):
        self.log = log

    def __len__(self):
        return 50

    def __getitem__(self, index):
        if self.log:
            with open(self.log, "a") as log:
                log.write(f"{index} {os.getpid()}\\n")
        numbers = [index, random.random(), np.random.rand(), torch.rand(()).item()]
        return torch.tensor(numbers, dtype=torch.bfloat16), {"raw": np.array(numbers), "n": index}


class Fails(Augmented):
    def __getitem__(self, index):
        raise LookupError(f"no such file: {index}")


class OddError(Exception):
    def __init__(self, a, b):
        super().__init__(f"{a} and {b}")


class FailsOddly(Augmented):
    def __getitem__(self, index):
        raise OddError("this", "that")


class Dies(Augmented):
    def __getitem__(self, index):
        os.kill(os.getpid(), 9)


class Hangs(Augmented):
    def __getitem__(self, index):
        Path(self.log).write_text(str(os.getpid()))
        time.sleep(600)


class Large(Dataset):
    def __init__(self, path):
        np.arange(4_000_000, dtype=np.uint16).tofile(path)
        tokens = np.memmap(path, dtype=np.uint16, mode="r")
        mapped = [tokens, tokens[1_000_000:], np.asarray(tokens)[5:]]
        self.kinds = [torch.ones(4_000_000), np.ones(4_000_000), *mapped]

    def __len__(self):
        return 40

    def __getitem__(self, index):
        values = [float(kind[index]) for kind in self.kinds]
        self.kinds[0][index] = self.kinds[1][index] = -1  # seen by nobody else
        return torch.tensor([index, *values])


class Phased(Dataset):
    def __init__(self):
        self.images, self.phase = np.zeros((3, 1_000_000), np.uint8), {"difficulty": 0}
        self.labels = [np.full(1_000_000, label, np.uint8) for label in range(3)]

    def __len__(self):
        return 40

    def __getitem__(self, index):
        self.phase["seen"] = True  # by this process alone
        return [int(self.images[1, index]), self.phase["difficulty"], *(int(l[index]) for l in self.labels)]


class OfLibrary(Augmented):
    def __getitem__(self, index):
        return np.get_printoptions()["precision"]


class Program:
    def __init__(self, **held):
        self.held = held

    def collate(self, examples):
        pids = torch.tensor([os.getpid()])
        return {"sum": sum(tensor for tensor, _ in examples), "drawn": torch.rand(3), "pid": pids}

    def first(self, examples):
        return torch.tensor(examples[0][1])


class Images(Augmented):
    def __len__(self):
        return 400

    def __getitem__(self, index):
        return torch.full((3, 160, 160), float(index)), index


class OneCrashes(Images):
    def __getitem__(self, index):
        if index == self.log:
            os.kill(os.getpid(), 9)
        return super().__getitem__(index)


class Meeting:
    '''Collates only when `count` processes do so at the same time, apart from the first two mini-batches.'''

    def __init__(self, folder, count, first):
        self.folder, self.count, self.first = folder, count, first

    def __call__(self, examples):
        if examples[0][1] not in self.first:
            (self.folder / str(os.getpid())).touch()
            while len(os.listdir(self.folder)) < self.count:
                time.sleep(0.01)
        return examples[0][1]


def changes_its_examples(examples):
    labels = [example.pop("label") for example in examples]
    return labels, [example["pixels"].mul_(2).tolist() for example in examples]


def with_a_function(examples):
    return {"count": torch.tensor(len(examples)), "later": lambda: 1}


class Stream(IterableDataset):
    def __iter__(self):
        for number in range(7):
            yield number + random.random()


class BrokenStream(IterableDataset):
    def __iter__(self):
        yield from range(50)
        raise TimeoutError("the storage does not answer")
"""

SCRIPT = """
import os
import torch
from torch.utils.data import Dataset, TensorDataset
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches

print("the script runs")


class InScript(Dataset):
    def __len__(self):
        return 9

    def __getitem__(self, index):
        return torch.tensor(index)


with Batches(TensorDataset(torch.arange(9.0)), 4, seed=1, loader=LoaderSpec(workers=2)) as batches:
    print("read", len(batches.get(0)[0].data[0]))
Batches(InScript(), 4, seed=1, loader=LoaderSpec(workers=2))
"""

ORPHAN = """
import sys
sys.path.insert(0, sys.argv[1])
from loader_data import Hangs
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches

if __name__ == "__main__":
    Batches(Hangs(sys.argv[2]), 4, seed=1, loader=LoaderSpec(workers=1)).get(0)
"""


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """A module that loader processes can import, as they import a user's program."""
    (tmp_path / "loader_data.py").write_text(MODULE)
    monkeypatch.syspath_prepend(str(tmp_path))
    import loader_data

    yield loader_data
    del sys.modules["loader_data"]


@pytest.fixture
def reading() -> Iterator[Callable[..., Batches]]:
    made: list[Batches] = []

    def make(dataset: Any, workers: int, **options: Any) -> Batches:
        made.append(Batches(dataset, 20, seed=3, loader=LoaderSpec(workers=workers), **options))
        return made[-1]

    yield make
    for batches in made:
        batches.close()


def numbers(batches: Batches, ticket: int, hint: int | None = None) -> Any:
    (micro,) = batches.get(ticket, [] if hint is None else [hint])
    tensor, fields = micro.data
    assert tensor.dtype == torch.bfloat16
    return tensor.tolist(), fields["raw"].tolist(), fields["n"].tolist()


def loaders() -> list[psutil.Process]:
    return [p for p in psutil.Process().children(recursive=True) if _title(p) == "backupsync loader"]


def _title(process: psutil.Process) -> str:
    try:
        return " ".join(process.cmdline()).strip()
    except psutil.Error:
        return ""


# ---- the same numbers ------------------------------------------------------------------------------------


def test_any_number_of_processes_reads_the_same_numbers_as_none(data, reading):
    tickets = [0, 1, 5, 1]
    expected = [numbers(reading(data.Augmented(), 0), t) for t in tickets]
    for workers in (1, 3):
        batches = reading(data.Augmented(), workers)
        assert [numbers(batches, t, t + 1) for t in tickets] == expected


def test_a_wrong_hint_changes_nothing(data, reading):
    plain, hinted = reading(data.Augmented(), 0), reading(data.Augmented(), 2)
    for ticket, hint in [(0, 7), (1, 1), (2, None), (3, 4), (4, 9)]:
        assert numbers(hinted, ticket, hint) == numbers(plain, ticket)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_what_collate_writes_to_stored_examples_does_not_reach_the_next_epoch(data, reading):
    dataset = [{"pixels": torch.full((2,), float(index)), "label": index} for index in range(40)]
    collate = data.changes_its_examples
    batches = reading(dataset, 2, collate=collate)
    for epoch in range(3):
        tickets = [2 * epoch, 2 * epoch + 1]
        sampler = [batches.indices(ticket) for ticket in tickets]
        loader = DataLoader(
            dataset, batch_sampler=sampler, collate_fn=collate, num_workers=1, multiprocessing_context="fork"
        )
        received = [batches.get(ticket, [ticket + 1, ticket + 2])[0].data for ticket in tickets]
        assert received == list(loader)


def test_a_stream_is_read_by_one_process_in_its_order(data, reading):
    def all_of(batches: Batches) -> list[list[float]]:
        read = []
        with pytest.raises(EndOfData):
            while True:
                read.append(batches.get(len(read))[0].data.tolist())
        return read

    assert all_of(reading(data.Stream(), 2)) == all_of(reading(data.Stream(), 0))
    assert len(loaders()) <= 1


def test_the_hinted_mini_batch_is_read_ahead_and_only_once(data, reading, tmp_path):
    log = tmp_path / "log"

    def read() -> list[str]:
        return log.read_text().splitlines() if log.exists() else []

    batches = reading(data.Augmented(str(log)), 2)
    batches.get(0, [1])
    eventually(lambda: len(read()) == 40)
    batches.get(1)
    assert len(read()) == 40
    pids = {line.split()[1] for line in read()}
    assert str(os.getpid()) not in pids
    assert len(pids) == 2, "one mini-batch is shared out among the processes"


def test_each_process_collates_another_mini_batch_at_the_same_time(data, reading, tmp_path):
    folder = tmp_path / "collating"
    folder.mkdir()
    firsts = [reading(data.Images(), 0).indices(ticket)[0] for ticket in range(9)]
    batches = reading(data.Images(), 4, collate=data.Meeting(folder, 4, firsts[:2]))
    batches.get(0, range(1, 9))
    eventually(lambda: len(list(folder.iterdir())) == 4)
    assert [batches.get(ticket, range(ticket + 1, 9))[0].data for ticket in range(1, 9)] == firsts[1:]


@pytest.mark.parametrize(("free_batches", "expected"), [(None, 4), (100, 4), (9, 2), (0, 1)])
def test_as_many_mini_batches_are_read_ahead_as_the_memory_allows(
    data, reading, monkeypatch, caplog, free_batches, expected
):
    batch_bytes = 3 * 8 * (3 * 160 * 160 * 4)  # three blocks of eight images
    free_bytes = free_batches and free_batches * batch_bytes
    monkeypatch.setattr("backupsync_worker.data.prefetching.free_memory_bytes", lambda: free_bytes)
    batches = reading(data.Images(), 2)
    for ticket in range(2):
        batches.get(ticket, range(ticket + 1, ticket + 5))
    assert list(batches._prefetcher.pending) == list(range(2, 2 + expected))
    assert len(caplog.records) == (expected < 4)
    assert all(
        mentions(record.getMessage(), "loader.workers = 2", "memory limit") for record in caplog.records
    )


def test_collated_images_arrive_in_shared_memory_that_is_freed_also_if_they_are_dropped(data, reading):
    dataset = data.Images()
    reading(dataset, 1).close()  # starts the fork server
    open_files = count_open_files()
    mappings = len(batch_mappings())
    batches = reading(dataset, 2)
    for ticket in (0, 1, 2, 9, 10, 3):
        images, labels = batches.get(ticket, range(ticket + 1, ticket + 5))[0].data
        expected_images, expected_labels = default_collate([dataset[i] for i in batches.indices(ticket)])
        assert torch.equal(images, expected_images)
        assert torch.equal(labels, expected_labels)
        assert is_shared(images.data_ptr())
    del images
    batches.get(15)
    eventually(lambda: len(batch_mappings()) == mappings)
    batches.get(16, range(17, 20))
    loaders()[0].kill()
    batches.close()
    assert count_open_files() == open_files
    assert len(batch_mappings()) == mappings


def test_a_type_that_the_program_has_registered_with_default_collate_is_collated(
    reading, monkeypatch, caplog
):
    monkeypatch.setitem(default_collate_fn_map, int, lambda batch, **_: sum(batch))
    assert reading([1] * 40, 2).get(0)[0].data == 20
    assert not caplog.records


def test_a_crash_in_a_prefetched_mini_batch_fails_no_earlier_one(data, reading):
    crashing = reading(data.Images(), 0).indices(3)[0]
    batches = reading(data.OneCrashes(crashing), 2, checks=DataChecks())
    batches.begin(job_has_trained=True)
    for ticket in range(3):
        batches.get(ticket, range(ticket + 1, ticket + 5))
    with pytest.raises(LoaderDied):
        batches.get(3, range(4, 8))


@pytest.mark.parametrize(("workers", "held"), [(1, {}), (3, {}), (2, {"lock": lambda: 1})])
def test_collate_runs_in_loader_processes_where_it_can_and_gives_the_same_everywhere(
    data, reading, caplog, workers, held
):
    collate = data.Program(**held).collate
    here, there = (reading(data.Augmented(), n, collate=collate, micro_batches=2) for n in (0, workers))
    for ticket in (0, 3, 1):
        expected, got = here.get(ticket), there.get(ticket, [ticket + 1])
        assert [m.examples for m in got] == [m.examples for m in expected]
        for name in ("sum", "drawn"):
            assert [m.data[name].tolist() for m in got] == [m.data[name].tolist() for m in expected]
        assert (got[0].data["pid"].item() == os.getpid()) == bool(held)
    output = [record.getMessage() for record in caplog.records]
    assert len(output) == bool(held)
    assert all("runs in the worker's main process" in message for message in output)


@pytest.mark.parametrize(("kind", "examples"), [("Augmented", 20), ("Stream", 7)])
def test_the_result_of_collate_need_not_be_picklable(data, reading, caplog, kind, examples):
    batches = reading(getattr(data, kind)(), 2, collate=data.with_a_function)
    for ticket in range(1 if kind == "Stream" else 2):
        assert batches.get(ticket, [ticket + 1])[0].data["count"].item() == examples
    (record,) = caplog.records
    assert "runs in the worker's main process" in record.getMessage()


def test_loader_processes_share_a_large_dataset_copy_on_write(data, reading, tmp_path):
    reading(data.Augmented(), 1).get(0)
    (plain,) = loaders()
    dataset = data.Large(tmp_path / "tokens.bin")
    batches = reading(dataset, 3)
    for ticket in range(4):
        for index, ones, also, token, later, moved in batches.get(ticket)[0].data.tolist():
            assert (token, later, moved) == (index, (1_000_000 + index) % 65536, index + 5)
            assert {ones, also} <= {1.0, -1.0}
    assert dataset.kinds[0].min() == dataset.kinds[1].min() == 1
    own = [process.memory_full_info().uss for process in loaders() if process != plain]
    assert len(own) == 3
    assert max(own) - plain.memory_full_info().uss < 16 << 20, (
        "loaders should not copy the 48 MB in memory or the 8 MB on disk"
    )


def test_changes_to_the_dataset_take_effect_in_the_next_epoch(data, reading):
    dataset, reported = data.Phased(), []
    batches = reading(dataset, 2, notice=lambda *output: reported.append(output))

    def read(ticket: int) -> list[int]:
        (micro,) = batches.get(ticket, [ticket + 1])
        return [column.unique().item() for column in micro.data]

    assert read(0) == [0, 0, 0, 1, 2]
    dataset.phase["difficulty"] = 1
    dataset.images[:] = 5
    assert read(1) == [0, 0, 0, 1, 2], "changes should not affect the current epoch"
    assert read(2) == [5, 1, 0, 1, 2]
    dataset.labels[1] = dataset.labels[2]
    dataset.phase["hook"] = lambda: 1
    assert read(3) == [5, 1, 0, 1, 2]
    assert read(4) == [5, 1, 0, 2, 2], "the worker should read what it cannot send"
    assert not loaders()
    ((reason, fact, _),) = reported
    assert reason == "DataSetUnseen"
    assert "lambda" in fact
    del dataset.phase["hook"]
    assert read(6) == [5, 1, 0, 2, 2]
    assert read(4) == [5, 1, 0, 2, 2]


@pytest.mark.parametrize("start", ["first", "again", "all"])
def test_a_worker_reads_a_dataset_itself_whose_loader_processes_get_other_values(data, reading, start):
    reported = []
    with np.printoptions(precision=3):
        options = {
            "reading": start,
            "checks": DataChecks(),
            "notice": lambda *output: reported.append(output),
        }
        batches = reading(data.OfLibrary(), 1, **options)
        batches.begin(job_has_trained=False)
        values = [
            micro.data.unique().item() for ticket in range(4) for micro in batches.get(ticket, [ticket + 1])
        ]
    assert values == [3] * 4
    assert [reason for reason, _, _ in reported] == ["DataSetUnseen"]
    assert not loaders()


def test_a_replacement_checks_only_examples_of_its_first_mini_batch(data, reading, tmp_path):
    log = tmp_path / "reads"
    batches = reading(data.Augmented(str(log)), 1, reading="again", checks=DataChecks())
    batches.begin(job_has_trained=True)
    batches.get(0)
    assert {int(line.split()[0]) for line in log.read_text().splitlines()} == set(batches.indices(0))
    assert loaders()


@pytest.mark.parametrize("workers", [0, 2])
def test_a_resized_dataset_causes_one_warning(data, reading, workers):
    dataset, reported = [torch.tensor(0)] * 40, []
    batches = reading(dataset, workers, notice=lambda *output: reported.append(output))
    batches.get(0)
    dataset += [torch.tensor(1)] * 20
    for ticket in (2, 4):
        assert not batches.get(ticket)[0].data.any()
    ((reason, fact, _),) = reported
    assert reason == "WrongData"
    assert "now has 60 examples, but had 40" in fact


def test_data_goes_to_loader_processes_also_once_collate_cannot(data, reading, caplog):
    dataset, program = data.Phased(), data.Program()
    batches = reading(dataset, 2, collate=program.first)
    assert batches.get(0)[0].data.item() == 0
    dataset.phase["difficulty"] = 3
    with Path(os.devnull).open("w") as program.log:
        assert batches.get(2)[0].data.item() == 3
    (record,) = caplog.records
    assert "runs in the worker's main process" in record.getMessage()


# ---- errors ----------------------------------------------------------------------------------------------


def test_an_exception_keeps_its_type_message_and_traceback(data, reading):
    with pytest.raises(LookupError, match="no such file") as caught:
        reading(data.Fails(), 1).get(0)
    example_note, process_note = caught.value.__notes__
    assert "raised by dataset[" in example_note
    assert "raised in a loader process" in process_note
    assert "__getitem__" in process_note


@pytest.mark.parametrize("passes", [1, 2])
def test_a_stream_s_error_in_a_dropped_prefetch_is_not_taken_for_its_end(data, reading, passes):
    batches = reading(data.BrokenStream(), 1, passes=passes)
    batches.get(0, [2, 4])
    batches._prefetcher.pending[4][-1].exception()  # waits
    assert batches.get(1)[0].data.tolist() == list(range(20, 40))
    with pytest.raises(TimeoutError, match="does not answer"):
        batches.get(3)


def test_an_unpicklable_exception_keeps_its_message(data, reading):
    with pytest.raises(RuntimeError, match="OddError: this and that"):
        reading(data.FailsOddly(), 1).get(0)


def test_a_process_that_is_killed_is_named_with_its_exit_code(data, reading):
    with pytest.raises(LoaderDied, match=r"exited with code -9 while reading.*spec.training.loader.workers"):
        reading(data.Dies(), 1).get(0)


def test_data_that_cannot_be_sent_to_another_process_is_refused_at_once_with_the_remedy(reading):
    with pytest.raises(ProgramError, match=r"dataset: .*top level.*loader.workers to 0"):
        reading([lambda: 1] * 40, 1)


@pytest.mark.integration
def test_a_script_without_a_guard_runs_once_and_data_defined_in_it_is_refused(tmp_path):
    script = tmp_path / "own_loop.py"
    script.write_text(SCRIPT)
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["the script runs", "read 4"]
    assert mentions(done.stderr.splitlines()[-1], "InScript", "script itself", "define")


# ---- no process is left ----------------------------------------------------------------------------------


def test_closing_ends_every_process(data, reading):
    batches = reading(data.Augmented(), 2)
    batches.get(0, [1])
    started = loaders()
    assert len(started) == 2
    batches.close()
    assert not any(map(runs, started))


def test_closing_does_not_wait_for_a_read_that_hangs(data, reading, tmp_path):
    batches = reading(data.Hangs(str(tmp_path / "pid")), 1)
    future = batches._prefetcher._submit(0, is_urgent=True)[0]
    pid = int(eventually(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text()))
    batches.close()
    assert not psutil.pid_exists(pid)
    assert isinstance(future.exception(), LoaderDied)


@pytest.mark.integration
def test_processes_end_when_the_worker_is_killed(data, tmp_path):
    script = tmp_path / "orphan.py"
    script.write_text(ORPHAN)
    worker = subprocess.Popen([sys.executable, str(script), str(tmp_path), str(tmp_path / "pid")])
    pid = int(
        eventually(
            lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text(),
            lambda: worker.poll() is not None and "the worker ended by itself",
        )
    )
    worker.send_signal(signal.SIGKILL)
    worker.wait()
    eventually(lambda: not runs(pid))
