"""The split into N and b that `backupsync plan` recommends, and its learning rate."""

from message_facts import mentions
from msgspec import structs

from backupsync.analysis.gradient_noise import NoiseSample
from backupsync.trace import Gradient, Iteration

from .plan_runs import call


def noisy(line):
    return structs.replace(line, noise=NoiseSample(12.0, 3.0)) if isinstance(line, Iteration) else line


def test_the_best_split_comes_first_with_the_settings_to_change(trace, tmp_path):
    result = call("--trace", trace(noisy), "--plot", tmp_path / "choice.png")
    assert result.exit_code == 0, result.output
    first, _, heading, best, *_ = result.stdout.splitlines()
    assert first == "3 machines, gradient noise scale 4.0"
    assert heading.startswith("workers (N)  backups (b)")
    assert best.split()[:2] == ["2", "1"]
    assert mentions(result.stdout, "already uses", "keep")
    assert (tmp_path / "choice.png").read_bytes().startswith(b"\x89PNG")


def test_rates_set_by_a_schedule_are_adjusted_through_scaling(trace):
    result = call("--trace", trace(schedule={"name": "OneCycleLR", "max_lr": 1}), "--machines", 6)
    assert "--set training.referenceWorkers=2 --set training.scaling=Adaptive" in result.stdout
    assert "optimizer.lr" not in result.stdout


def test_a_worker_that_never_finishes_is_not_waited_for(trace):
    def never(line):
        return (
            structs.replace(line, to_the_end=False) if isinstance(line, Gradient) and line.rank == 2 else line
        )

    assert "N = 2, b = 1 trains" in call("--trace", trace(never), "--noise-scale", 1e308).stdout


def test_the_current_split_is_recommended_if_a_change_gains_little(trace):
    def even(line):
        return structs.replace(line, busy_seconds=0.1) if isinstance(line, Gradient) else line

    lines = call("--trace", trace(even), "--noise-scale", 0.2).stdout.splitlines()
    assert mentions(lines, "N = 2, b = 1", "5 %", "keep")
    assert lines[3].endswith("recommended, current")


def test_a_job_that_waits_for_its_backups_is_not_told_to_give_them_up(trace):
    def healthy(line):
        if not isinstance(line, Gradient):
            return line
        return structs.replace(line, outcome="accepted", reason=None, busy_seconds=0.1, arrival_seconds=0.1)

    printed = call("--trace", trace(healthy, aggregation={"adaptiveWait": True})).stdout
    assert "adaptiveWait uses all gradients" in printed and "backupWorkers" not in printed
