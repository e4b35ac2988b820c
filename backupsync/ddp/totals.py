"""Summarizes a DDP job: the backward passes that each worker skipped, and the time that this saved."""

from typing import Final

from backupsync.analysis.run_warnings import RunContext, RunCounters, warnings_for
from backupsync.reasons import Remark
from backupsync.runtime.formatting import format_count, format_duration, percent
from backupsync.spec import SkipPolicy

_MIN_SAVING: Final = 0.01
"""A smaller share of the training time is within the error of the estimated saving."""


class SkipTotals(RunCounters):
    """Adds up the trace lines of a DDP job, for its final summary under a launcher such as torchrun."""

    def summary(self, backups: int, *, uses_ddp: bool = True) -> list[str]:
        """Return the lines to print at the end: where the time went, what was skipped, and what it saved."""
        if not self.updates:
            return ["no iteration was recorded"]
        lines = [f"{format_count(self.updates, 'iteration')} in {format_duration(self.ddp_seconds)}"]
        if breakdown := self.breakdown():
            lines += breakdown.lines()
        workers = sorted(self.ranks.items())
        if backups:
            for worker, outcomes in workers:
                passes = format_count(outcomes.passes, "backward pass", "backward passes")
                share = percent(outcomes.skipped_ratio)
                lines.append(f"worker {worker} skipped {outcomes.skipped:,} of {passes} ({share})")
        lines.append(self.untrained().describe())
        sizes = [str(outcomes.batch_size) for _, outcomes in workers if outcomes.batch_size]
        if sizes:
            lines.append(f"the workers' batch sizes at the end: {', '.join(sizes)}")
        elif uses_ddp:
            saved = self.saving(backups)
            lines.append(describe_saving(saved, self.ddp_seconds, backups, self.work_left_out(backups)))
        return lines

    def warnings(self, policy: SkipPolicy) -> list[Remark]:
        """Return the warnings about the finished job, including those that its trace lines have recorded."""
        return list(warnings_for(self, RunContext(ddp=True, over=True, skip_policy=policy)))


def describe_saving(saved: float, seconds: float, backups: int, left_out: float) -> str:
    """Say what skipping the share `left_out` has `saved` in `seconds`, or would have with one backup."""
    plain = seconds + saved if backups else seconds
    subject = "skipping saved" if backups else "one backup worker would have saved"
    if plain <= 0 or saved < _MIN_SAVING * plain:
        text = f"{subject} less than {_MIN_SAVING:.0%} of plain DDP's training time"
        if not backups:
            return f"{text}; a skip must save a larger share of the time than of the examples"
    else:
        duration = format_duration(saved)
        text = f"{subject} an estimated {duration}, {saved / plain:.0%} of plain DDP's training time"
    if plain <= 0 or not 0 < left_out < 1:
        return text
    per_example = (1 - saved / plain) / (1 - left_out)
    verb = "was" if backups else "would have been"
    return (
        f"{text}, and left out {percent(left_out)} of the work; the time per trained example "
        f"{verb} {per_example:.2f} times DDP's"
    )
