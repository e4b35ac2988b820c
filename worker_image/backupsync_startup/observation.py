"""Turns on observation in a rank that has `BACKUPSYNC_OBSERVE` set, once its script has imported torch.

Every Python process with that variable loads this module when it starts, whatever its version. So it imports
nothing that Python has not loaded by then, and runs on Python 3.7.
"""

import os
import sys

from backupsync_startup.import_callbacks import after_import

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType

OBSERVE_VARIABLE = "BACKUPSYNC_OBSERVE"
PYTHON_VERSIONS = ((3, 11), (3, 12), (3, 13), (3, 14), (3, 15))
MINIMUM_TORCH = (2, 6)
_LAUNCH_VARIABLE = "BACKUPSYNC_OBSERVED_LAUNCH"
"""An observed rank records its launch here, so that its children, which inherit `RANK`, are not observed."""
_LAUNCHERS = (
    "torchrun",
    "torch.distributed.run",
    "torch.distributed.launch",
    "accelerate",
    "accelerate-launch",
    "accelerate.commands.launch",
    "deepspeed",
    "deepspeed.launcher.launch",
)
"""These only start the ranks, although they have a rank variable under srun or in a PyTorchJob."""
_RANK_VARIABLES = ("RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
_STARTS_OWN_RANKS = (
    "its ranks were not started by torchrun, srun or mpirun, but for example with spawn; call "
    "backupsync.ddp.enable(backup_workers=0) in each rank"
)


def observe_after_import() -> None:
    """Observe a launcher's rank once it imports torch. Any other process is warned if it becomes a rank."""
    has_rank = any(name in os.environ for name in _RANK_VARIABLES)
    is_child = os.environ.get(_LAUNCH_VARIABLE) == _launch()
    if has_rank and not is_child and not _starts_other_processes():
        after_import("torch", _observe)
    else:
        after_import("torch", _warn_if_it_becomes_a_rank)


def _launch() -> str:
    return "/".join(os.environ.get(name, "") for name in ("TORCHELASTIC_RUN_ID", "SLURM_STEP_ID"))


def _starts_other_processes() -> bool:
    """Detect a launcher or a spawned child by the command line, as `parent_process()` is not set yet."""
    arguments = getattr(sys, "argv", [""])
    command = getattr(sys, "orig_argv", arguments)[-len(arguments) :]  # it names the module after -m
    program = command[0] if command else ""
    is_spawned = program.removeprefix("import sys; ").startswith("from multiprocessing.")
    return program.rpartition("/")[2] in _LAUNCHERS or is_spawned


def _belongs_to_our_job() -> bool:
    """A job's processes ignore `BACKUPSYNC_OBSERVE`, because the job decides how they run."""
    is_ours = "backupsync_client" in sys.modules or "backupsync_aggregator" in sys.modules
    return is_ours or "BACKUPSYNC_WORKER" in os.environ


def _observe(torch: "ModuleType") -> None:
    value = os.environ.get(OBSERVE_VARIABLE, "").lower()
    is_known = os.environ.get(_LAUNCH_VARIABLE) == _launch()
    if value in ("", "0", "false") or is_known or _belongs_to_our_job():
        return
    os.environ[_LAUNCH_VARIABLE] = _launch()
    try:
        problem = _setup_problem(value, torch.__version__)
        if not problem:
            from backupsync_worker.ddp.launch.own_launcher import observe  # noqa: PLC0415

            problem = observe(torch.__version__)
    except ModuleNotFoundError as error:
        problem = f"{error.name} is not installed; install BackupSync with its extra [worker]"
    except Exception as error:  # it would otherwise come out of the script's `import torch`
        problem = f"it failed with {error!r:.300}; please report this error"
    local_rank = os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID", "0")
    if problem and local_rank == "0":
        _warn(problem)


def _warn_if_it_becomes_a_rank(torch: "ModuleType") -> None:
    """Warn only at the first step in a process group, as the script may call `enable()` until then."""
    register = getattr(sys.modules.get("torch.optim.optimizer"), "register_optimizer_step_post_hook", None)
    is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", None)
    is_on = os.environ.get(OBSERVE_VARIABLE, "").lower() in ("1", "true")
    if register is None or is_compiling is None or not is_on or _belongs_to_our_job():
        return
    has_checked = False

    def after_step(*_: object) -> None:
        nonlocal has_checked
        distributed = torch.distributed
        if is_compiling() or has_checked or not (distributed.is_available() and distributed.is_initialized()):
            return
        has_checked = True
        if distributed.get_rank() == 0 and distributed.get_world_size() > 1 and not _has_ddp_mode():
            _warn(_STARTS_OWN_RANKS)

    register(after_step)


def _has_ddp_mode() -> bool:
    start = sys.modules.get("backupsync_worker.ddp.start")
    return start is not None and start.Rank.current is not None


def _warn(problem: str) -> None:
    sys.stderr.write(f"backupsync: warning: the script trains without observation, because {problem}\n")


def _setup_problem(value: str, torch_version: str) -> str:
    """Return what is wrong with the variable's `value` or the versions, without importing BackupSync."""
    if value not in ("1", "true"):
        return f"{OBSERVE_VARIABLE} is {value!r}; set it to 1 or 0"
    if sys.version_info[:2] not in PYTHON_VERSIONS:
        oldest = _dotted(PYTHON_VERSIONS[0])
        newest = _dotted(PYTHON_VERSIONS[-1])
        return f"this is Python {_dotted(sys.version_info[:2])}; use Python {oldest} to {newest}"
    if tuple(map(int, torch_version.split(".")[:2])) < MINIMUM_TORCH:
        return f"this is torch {torch_version}; use torch {_dotted(MINIMUM_TORCH)} or newer"
    return ""


def _dotted(version: "tuple[int, ...]") -> str:
    return ".".join(map(str, version))
