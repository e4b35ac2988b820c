"""Oversized input is refused with its limit and a remedy, within 1 GB of memory."""

import gzip
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from message_facts import mentions

from backupsync.errors import BackupSyncError
from backupsync.inject import recorded_times
from backupsync.runtime import bounded_reading
from backupsync.spec import ManifestError, parse_manifest, yaml_limits
from backupsync.trace import TraceError, read_trace
from backupsync_client.cli import requirements_file
from backupsync_client.cluster.access import credentials, kubeconfig

from .command_line import call

ROOT = Path(__file__).parents[3]
STORED = ROOT / "tests/versions/data"
JOB = """\
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: a}
spec:
  aggregation: {workers: 1}
  training: {iterations: 1, batchSize: 1, optimizer: {lr: 0.1}}
  program:
    entrypoint: a:B
    args:
"""
LEVELS_OF_ARGS = 4
HEADER = "iteration,rank,seconds\n"
REFUSALS = {
    "validate big.yaml": ["big.yaml", "4 MiB", "name a YAML file"],
    "validate /dev/zero": ["4 MiB"],
    "run big.yaml --dry-run": ["4 MiB"],
    "run aliases.yaml --dry-run": ["4,194,304 characters", "aliases", "file of its own"],
    "validate values.yaml": ["100,000 values", "file of its own"],
    "validate levels.yaml": ["200 levels", "file of its own"],
    f"run job.yaml --dry-run --set program.args{'.a' * 2000}=1": ["spec.program.args.a", "200 levels"],
    f"run job.yaml --dry-run --set program.args.a={'[' * 300}": ["--set program.args.a=", "200 levels"],
    "plot big.json": ["big.json", "256 MiB", "name a report"],
    "plot deep.json": ["deep.json", "not a valid report"],
    "plot big.jsonl": ["big.jsonl", "lines", "128 MiB", "name a trace"],
    "plan --trace big.jsonl": ["big.jsonl", "128 MiB"],
    "plot data.jsonl": ["data.jsonl:1", "not a valid trace line"],
    "plot deep.jsonl": ["deep.jsonl:1", "nested too deeply"],
    "plot trace.jsonl.gz": ["trace.jsonl.gz", "not a valid report"],
    "simulate --profile big.yaml": ["4 MiB"],
    "simulate --profile big.json.yaml": ["big.json", "64 MiB", "keep only some iterations"],
    "simulate --profile late.csv.yaml": ["512 ranks", "900,000", "10,000,000 steps", "from 0"],
    "simulate --profile deep.jsonl.yaml": ["line 1", "nested too deeply", "one row"],
    "simulate --profile lines.csv.yaml": ["1,000,000 lines", "200,000 rows", "keep only some iterations"],
    "simulate --profile array.json.yaml": ["line 1", "1,000,000 characters", "one row"],
    "status big --local --state-dir state": ["job.json", "256 MiB", "--replace"],
    "status deep --local --state-dir state": ["job.json", "corrupt", "--replace"],
    "list --kubeconfig big.yaml": ["big.yaml", "16 MiB", "kubectl"],
    "list --kubeconfig deep.json": ["deep.json", "nested too deeply", "kubectl"],
}
COMMANDS = """
import gc, json, resource, sys
resource.setrlimit(resource.RLIMIT_AS, (10**9, 10**9))
from typer.testing import CliRunner
from backupsync_client.cli.app import app
for line in sys.stdin:
    result = CliRunner().invoke(app, line.split())
    print(json.dumps([result.exit_code, result.output or repr(result.exception)]))
    del result
    gc.collect()
"""


def nested(levels):
    return JOB + f"      a: {'[' * (levels - LEVELS_OF_ARGS)}{']' * (levels - LEVELS_OF_ARGS)}\n"


def write_inputs(folder):
    deep = "[" * 100_000 + "]" * 100_000
    texts = {
        "job.yaml": JOB + "      b: 1\n",
        "aliases.yaml": JOB
        + f"      s: &s {'x' * 100_000}\n"
        + f"      a: &a [{','.join(['*s'] * 300)}]\n      b: [{','.join(['*a'] * 300)}]\n",
        "values.yaml": JOB + f"      a: [{'1,' * 2_000_000}]\n",
        "levels.yaml": nested(300),
        "deep.json": f'{{"a": {deep}}}',
        "deep.jsonl": f'{{"kind": "header", "manifest": {{"a": {deep}}}}}\n',
        "data.jsonl": '{"text": "a data set"}\n' * 20_000,
        "late.csv": HEADER + "".join(f"900000,{rank},2.0\n" for rank in range(512)),
        "lines.csv": "10\n" * 20_000_000,
        "array.json": f"[{'[],' * 20_000_000}[]]",
        "state/jobs/big/run.json": "{}",
        "state/jobs/deep/run.json": "{}",
        "state/jobs/deep/job.json": deep,
    }
    for name in ("big.json", "late.csv", "deep.jsonl", "lines.csv", "array.json"):
        texts[f"{name}.yaml"] = f"recorded: {{path: {name}}}\n"
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / "trace.jsonl.gz").write_bytes(gzip.compress((STORED / "trace-1.jsonl").read_bytes()))
    for name in ("big.yaml", "big.json", "big.jsonl", "data.jsonl", "state/jobs/big/job.json"):
        (folder / name).touch()
        os.truncate(folder / name, 20 * 10**9)  # a sparse file


def test_every_command_refuses_oversized_input_within_a_gigabyte(tmp_path):
    folder = tmp_path / "inputs"
    write_inputs(folder)
    try:
        process = subprocess.run(
            [sys.executable, "-c", COMMANDS],
            input="\n".join(REFUSALS),
            cwd=folder,
            env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},  # each thread reserves address space
            capture_output=True,
            text=True,
            check=True,
        )
    finally:
        shutil.rmtree(folder)
    results = map(json.loads, process.stdout.splitlines())
    wrong = [
        f"{line[:60]}: exit code {code}: {output}"
        for (line, facts), (code, output) in zip(REFUSALS.items(), results, strict=True)
        if code != 2 or not mentions(output, *facts)
    ]
    assert not wrong, "\n".join(wrong)


def test_a_manifest_may_have_as_many_levels_as_the_limit_says(tmp_path):
    (tmp_path / "job.yaml").write_text(nested(200))
    result = call(f"run {tmp_path}/job.yaml --dry-run")
    assert result.exit_code == 0, result.output
    with pytest.raises(ManifestError, match=r"yaml: .* 200 levels"):
        parse_manifest(nested(201))


def test_an_alias_adds_the_levels_of_its_value():
    anchored = JOB + f"      a: &a {'[' * 100}{']' * 100}\n"
    parse_manifest(anchored + f"      b: {'[' * 96}*a{']' * 96}\n")
    with pytest.raises(ManifestError, match=r"yaml: .* 200 levels"):
        parse_manifest(anchored + f"      b: {'[' * 97}*a{']' * 97}\n")


def test_values_are_counted_before_the_rest_is_parsed(monkeypatch):
    monkeypatch.setattr(yaml_limits, "MAX_VALUES", 100)
    with pytest.raises(ManifestError, match="100 values"):
        parse_manifest("- 1\n" * 200 + "a syntax error")


def test_a_file_of_exactly_the_limit_is_read(tmp_path):
    (tmp_path / "file").write_bytes(b"x" * (1 << 20))
    assert len(bounded_reading.read_bounded(tmp_path / "file", 1 << 20, "")) == 1 << 20


def test_a_trace_line_may_be_as_long_as_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(bounded_reading, "MAX_LINE_BYTES", 1 << 20)
    header, *rest = (STORED / "trace-1.jsonl").read_bytes().splitlines()
    trace = tmp_path / "trace.jsonl"
    trace.write_bytes(b"\n".join([header.ljust(1 << 20), *rest, b""]))
    assert list(read_trace(trace)) == list(read_trace(STORED / "trace-1.jsonl"))
    trace.write_bytes(b"\n".join([header.ljust((1 << 20) + 1), *rest, b""]))
    with pytest.raises(TraceError, match="1 MiB"):
        list(read_trace(trace))


@pytest.mark.parametrize(
    ("rows", "facts"),
    [("0,0,1\n1,0,1\n2,0,1\n", ["line 4", "rows", "keep only"]), ("1000000,0,1\n", ["line 2", "999999"])],
)
def test_step_times_have_limited_rows_and_iterations(tmp_path, monkeypatch, rows, facts):
    monkeypatch.setattr(recorded_times, "MAX_ROWS", 2)
    (tmp_path / "times.csv").write_text(HEADER + rows)
    _, (problem,) = recorded_times.read_recorded(tmp_path / "times.csv")
    assert mentions(" ".join(problem), *facts)


def test_a_requirements_file_and_a_certificate_are_limited_too(tmp_path):
    big = tmp_path / "big"
    big.touch()
    os.truncate(big, 17 << 20)
    with pytest.raises(BackupSyncError, match=r"--requirements .* 4 MiB"):
        requirements_file._lines(big)
    with pytest.raises(BackupSyncError, match=r"certificate-authority .* 16 MiB"):
        credentials.certificate_authority(kubeconfig.Cluster(server="", certificate_authority=str(big)))


def test_logs_are_printed_whole_although_they_are_read_in_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr("backupsync_client.cli.local_backend._LOG_PIECE_BYTES", 4)
    shutil.copytree(STORED / "f588b6e8/local/jobs", tmp_path / "jobs", ignore=shutil.ignore_patterns("*.log"))
    (tmp_path / "jobs/rollback/logs/worker-0-1-0.log").write_text("ab\n123456\nend")
    command = f"logs rollback --local --state-dir {tmp_path}"
    assert call(f"{command} --rank 0").stdout == "ab\n123456\nend"
    lines = call(f"{command} --all").stdout.replace("worker-0-1-0 | ", "").splitlines()
    assert lines == ["ab", "1234", "56", "end"]


def test_the_manual_states_each_limit():
    page = (ROOT / "docs/reference/limits.md").read_text()
    sizes = (
        yaml_limits.MAX_BYTES,
        recorded_times.MAX_BYTES,
        bounded_reading.MAX_STORED_BYTES,
        bounded_reading.MAX_LINE_BYTES,
        kubeconfig.MAX_FILE_BYTES,
    )
    counts = [
        f"{yaml_limits.MAX_BYTES:,} characters",
        f"{yaml_limits.MAX_VALUES:,} values",
        f"{yaml_limits.MAX_LEVELS} levels",
        f"{recorded_times.MAX_ROWS:,} rows",
        f"{recorded_times.MAX_LINES:,} lines",
        f"{recorded_times.MAX_LINE_LENGTH:,} characters",
        f"{recorded_times.MAX_STEPS:,} steps",
        f"below {recorded_times.MAX_ITERATION:,}",
    ]
    assert [
        limit for limit in (*counts, *(f" {size >> 20} MiB" for size in sizes)) if limit not in page
    ] == []
