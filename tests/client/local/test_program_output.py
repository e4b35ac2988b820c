"""A local run shows one worker's output, and each distinct Python warning once."""

import re

import msgspec
import pytest

import backupsync
from backupsync.runtime.output_records import OutputRecord
from backupsync_client.local import program_output
from backupsync_client.local.program_output import MAX_CHARACTERS, OutputReader


def encoded(*records):
    return b"".join(msgspec.json.encode(record) + b"\n" for record in records)


def test_one_worker_every_evaluation_and_each_warning_are_shown(visited):
    job = visited(training={"loader": {"workers": 1}, "evaluation": {"everyIterations": 5}})
    done = job.call("run", "job.yaml")
    assert done.returncode == 0, done.stderr
    (rank,) = set(re.findall(r"(?:loss|getitem|collate) of worker (\d)", done.stdout))
    places = ("model", "loss", "evaluate")
    assert [done.stdout.count(f"{place} of") for place in places] == [1, 20, 4]
    assert "getitem of" in done.stdout
    for warning in ("Using a target size", "only worker 1 warns", "odd example"):
        assert done.stderr.count(f"UserWarning: {warning}") == 1
    assert "joined the aggregator" not in done.stderr
    assert job.home.worker_log(int(rank), 1, 0).read_text().count("loss of") == 20
    assert not job.home.output_file.exists()


def test_output_continues_after_the_shown_worker_has_crashed(visited):
    job = visited({"crashes": True})
    assert job.run() == 0, job.explain()
    assert len(set(re.findall(r"loss of worker (\d)\.2", job.output))) == 1
    assert job.output.count("UserWarning: Using a target size") == 1
    assert job.output.count("Traceback") == 1


@pytest.mark.parametrize("option", ["--quiet", "--log-format=json"])
def test_some_options_hide_the_output(visited, option):
    done = visited().call("run", option, "job.yaml")
    assert (done.returncode, done.stdout) == (0, "")
    assert "UserWarning" not in done.stderr


def test_the_python_client_prints_to_its_callers_streams(visited, capsys):
    job = visited()
    backupsync.run(job.manifest, state_dir=job.state)
    assert capsys.readouterr().out.count("loss of") == 20


def test_a_record_is_read_once_it_is_complete(tmp_path):
    reader = OutputReader(tmp_path / "output")
    data = b'["stdo\n' + encoded(("stdout", "a"), ("stdout", "b"), ("stderr", "c"))
    reader.file.write_bytes(data[:-3])
    assert reader.read() == (OutputRecord("stdout", "ab"),)
    reader.file.write_bytes(data)
    assert reader.read() == (OutputRecord("stderr", "c"),)


def test_too_much_output_is_left_out_but_no_warning(tmp_path):
    reader = OutputReader(tmp_path / "output")
    warning = ("warning", "careful\n")
    reader.file.write_bytes(encoded(("stdout", "x" * MAX_CHARACTERS), ("stdout", "a\nb\n"), warning, warning))
    printed, warnings = reader.read()
    assert len(printed.text) == MAX_CHARACTERS
    assert re.fullmatch(r"careful\nnote: .* 2 lines more\n", warnings.text)


def test_a_progress_bar_keeps_its_line_until_it_stands_still_or_a_warning_comes(capsys, monkeypatch):
    printer = program_output.OutputPrinter()
    printer.write([OutputRecord("stderr", "\r10%")])
    monkeypatch.setattr(program_output, "QUIET_SECONDS", float("inf"))
    assert printer.is_drawing
    monkeypatch.setattr(program_output, "QUIET_SECONDS", 0)
    assert not printer.is_drawing
    printer.write([OutputRecord("warning", "careful\n")])
    assert capsys.readouterr().err == "\r10%\ncareful\n"
