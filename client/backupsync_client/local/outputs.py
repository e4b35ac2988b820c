"""The output files of a local run: its trace and its report."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.report import Report, from_trace
from backupsync.runtime.file_status import exists, is_file
from backupsync.spec import BackupSyncJob
from backupsync.trace import read_trace
from backupsync_client.local.progress.summary import RunSummary
from backupsync_client.local.state_directory import FINISHED, JobDirectory, local_options


class Outputs:
    """Writes a local run's trace (event log) and report to the job's directory and the user's paths."""

    def __init__(
        self, directory: JobDirectory, trace: Path | None, report: Path | None, *, traced: bool = True
    ) -> None:
        """`trace` and `report` are the paths that the user gave; `traced` is the manifest's setting."""
        self._traced = traced
        self._directory = directory
        self._trace = trace
        self._report = report
        self._report_path = report or directory.report_file
        self.report: Report | None = None
        """The run's report, which `finish` builds from the trace. None before that, or without a trace."""
        self.problem = ""
        """Why `finish` could not write the report or the trace; empty if nothing failed."""

    def check(self) -> None:
        """Raise BackupSyncError before the run if the `--trace` or `--report` file could not be written."""
        if self._trace and self._report and self._trace.resolve() == self._report.resolve():
            raise BackupSyncError(
                f"--report {self._report}: --trace names the same file; give the report and the trace "
                "different files"
            )
        for option, path in (("--trace", self._trace), ("--report", self._report)):
            if path is None:
                continue
            if not self._traced:
                raise BackupSyncError(
                    f"{option} {path}: cannot be written, because spec.trace.limitMebibytes is 0, which "
                    "turns off the recording of the run; increase it, or omit the option"
                )
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                is_taken = exists(path)
            except OSError as error:
                raise BackupSyncError(f"{option} {path}: cannot be written: {error.strerror}") from error
            if is_taken and not is_file(path):
                raise BackupSyncError(
                    f"{option} {path}: is not a regular file; choose a file that can be overwritten"
                )
            if not os.access(path.parent, os.W_OK) or (is_taken and not os.access(path, os.R_OK | os.W_OK)):
                raise BackupSyncError(f"{option} {path}: cannot be written or replaced")
            if is_taken and not _is_ours(path):
                raise BackupSyncError(
                    f"{option} {path}: the file exists and is neither a trace nor a report of an earlier "
                    "run, so it is not overwritten; choose another file, or delete this one"
                )

    def link_trace(self) -> None:
        """Hard-link `--trace` to the growing trace. Repeat this, as a compaction replaces that file."""
        if self._trace is None:
            return
        self._directory.trace_file.touch()
        if _same(self._trace, self._directory.trace_file):
            return
        with suppress(OSError):  # another file system, or a mounted file: copy it at the end
            self._trace.unlink(missing_ok=True)
            self._trace.hardlink_to(self._directory.trace_file)

    def finish(self) -> None:
        """Write the report, and copy the trace unless it is linked. Errors only go into `problem`."""
        source = self._directory.trace_file
        for name, write in (("report", self._write_report), ("trace", self._copy_trace)):
            try:
                if self._traced and exists(source) and source.stat().st_size:
                    write(source)
            except (BackupSyncError, OSError) as error:
                self.problem = self.problem or f"the {name} was not written: {error}"

    def summary(self, job: BackupSyncJob, status: JobStatus, resume_hint: str) -> RunSummary:
        """Collect the run's summary."""
        return RunSummary(
            job=job,
            status=status,
            report=self.report,
            checkpoints=self._directory.read_settings().checkpoint_directory,
            trace=str(self._trace or self._directory.trace_file),
            report_path=self._report_path,
            logs=str(self._directory.logs),
            resume_hint=resume_hint,
            flags=local_options(self._directory.root),
        )

    def _write_report(self, source: Path) -> None:
        self.report = self._with_final_status(from_trace(read_trace(source)))
        for path in {self._directory.report_file, self._report_path}:
            self.report.write(path)

    def _copy_trace(self, source: Path) -> None:
        if self._trace is not None and not _same(self._trace, source):
            shutil.copyfile(source, self._trace)

    def _with_final_status(self, report: Report) -> Report:
        """Add the status's warnings and outcome. An aggregator that was told to stop does not know why."""
        status = self._directory.read_status()
        report = structs.replace(report, remarks=[*report.remarks, *status.remarks])
        final_condition = next(
            (c for c in status.conditions if c.type in FINISHED and c.status == "True"), None
        )
        if final_condition is None or report.outcome == final_condition.type:
            return report
        return structs.replace(
            report,
            outcome=final_condition.type,
            reason=final_condition.reason,
            message=final_condition.message,
        )


def _is_ours(path: Path) -> bool:
    """Whether a file may be overwritten, because it is empty or is an earlier run's trace or report."""
    with path.open("rb") as file:
        first = file.read(200)
    return not first.strip() or first.startswith(b'{"kind":"header"') or b'"report_version"' in first


def _same(path: Path, source: Path) -> bool:
    return exists(path) and path.samefile(source)
