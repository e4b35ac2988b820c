"""What to say about a downloaded model that is untrained, outdated, or not its job's best one."""

from pathlib import Path
from typing import Final

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.checkpoints.layout import BEST
from backupsync.checkpoints.safetensors_file import model_iteration
from backupsync.runtime.formatting import format_count, join_clauses

_REMEDY: Final = (
    "download it again after the next checkpoint, or set a lower checkpoint.everySeconds to get one sooner"
)


def outdated_model_warning(model: Path, job_iteration: int, *, is_running: bool) -> str:
    """Return a warning if a downloaded model is untrained or older than its job's progress; else ""."""
    iteration = model_iteration(model)
    if iteration is None:
        return ""
    is_best = model.name == BEST  # it is chosen by its score, so a later iteration need not be better
    is_behind = job_iteration > iteration and not is_best
    if iteration and not is_behind:
        return ""
    origin = f"the model is from iteration {iteration:,}"
    if iteration == 0:
        origin = "the model is untrained: it has the initial weights of iteration 0"
    if is_behind:
        distance = format_count(job_iteration - iteration, "iteration")
        if is_running:
            origin += f", at least {distance} behind the running job"
        else:
            origin += f", {distance} before the job stopped"
    return join_clauses(origin, _REMEDY if is_running and not is_best else "")


def better_model_note(model: Path, best: Best | None) -> str:
    """Return a note if `get-model --best` would download a better model than `model`; else ""."""
    if best is None or model.name == BEST or model_iteration(model) == best.iteration:
        return ""
    return f"note: this is the job's last model; add --best for its best one ({best})"
