"""Lists and installs the patches of Python, torch and NumPy, which docs/reference/patches.md explains.

A patch replaces a function or a property of another library, or adds a hook for the whole process.
"""

from collections.abc import Callable
from contextlib import ExitStack
from enum import Enum, unique
from functools import partial, wraps
from typing import Any, TypeVar

Function = Callable[..., Any]
Handle = TypeVar("Handle")


@unique
class Patch(Enum):
    """A group of monkey patches of Python, torch or NumPy that serve one purpose.

    A member's value lists the names that it patches, and it refuses to install any other.
    """

    CRASH_OUTPUT = "sys.stdlib_module_names"
    INHERITED_ATTRIBUTES = "sys.meta_path"
    PROGRAM_FILES = "sys.addaudithook"
    SCRIPT_ERRORS = "stderr.write stdout.write threading.excepthook"
    DEBUG_TRACEBACK = "sys.excepthook"
    SEEDING = "DataLoader.__iter__ bit_generator.randbits"
    KEPT_GENERATORS = "Random.seed Random.__reduce__"
    STREAM_SEEDS = "torch.manual_seed"
    SYSTEM_SHUFFLES = "SystemRandom.shuffle SystemRandom.sample"
    STREAM_THREADS = "datasets.iterable_dataset.concurrent"
    VALIDATION_LOADER = """register_module_forward_pre_hook no_grad.__enter__ inference_mode.__enter__
        set_grad_enabled.__enter__"""
    MISSING_JOIN = "autograd.backward register_optimizer_step_post_hook"
    MODEL_CHANGES = """register_module_parameter_registration_hook register_module_buffer_registration_hook
        register_module_module_registration_hook"""
    OVERLAP = "os.register_at_fork sys.settrace Module.__call__"
    IGNORED_CODE = """Optimizer.add_param_group Optimizer.state_dict register_optimizer_step_pre_hook
        LRScheduler.step GradScaler.scale clip_grad_norm_ clip_grad_value_ clip_grads_with_norm_"""
    OPTIMIZER_ARGUMENTS = "Optimizer.__new__"
    DDP_RANKS = "init_process_group DistributedSampler.__init__"
    DDP_SKIPPING = "_pre_forward _post_forward _register_accum_grad_hook autograd.backward"
    DDP_OBSERVATION = """GradScaler.scale Tensor.register_hook Tensor.retain_grad Parameter.grad
        ProcessGroup.send ProcessGroup.recv ProcessGroup.recv_anysource allreduce allgather _allgather_base
        all_gather_single broadcast barrier reduce reduce_scatter _reduce_scatter_base reduce_scatter_single
        alltoall_base all_to_all_single monitored_barrier Work.wait Join.__exit__
        _match_all_reduce_for_bwd_pass allreduce_coalesced allgather_coalesced allgather_into_tensor_coalesced
        all_gather_single_coalesced gather gather_into_tensor gather_single scatter alltoall _end_coalescing
        reduce_scatter_tensor_coalesced reduce_scatter_single_coalesced _engine_run_backward"""
    DDP_SYNCHRONIZING = """_cuda_synchronize _accelerator_synchronizeDevice Stream.synchronize
        Event.synchronize"""
    DDP_STEPS = """DataLoader.__iter__ _MultiProcessingDataLoaderIter._reset _BaseDataLoaderIter.__next__
        gc.callbacks.append register_module_forward_pre_hook
        register_optimizer_step_post_hook Stream.wait_event AsyncCollectiveTensor.wait trigger_wait
        torch.export._trace._export"""

    def __init__(self, targets: str) -> None:
        # Owners are not compared, because a library may rename or subclass them.
        self._names = {target.rpartition(".")[2] for target in targets.split()}

    def replace(self, owner: Any, name: str, value: Any) -> ExitStack:
        """Patch an attribute that this group lists. Closing the result undoes the patch."""
        self._check(name)
        return replaced(owner, name, value)

    def wrap(self, owner: Any, name: str, decorator: Callable[[Function], Function]) -> ExitStack:
        """Patch a function with its decorated version, keeping its name and signature; see `replace`."""
        original = getattr(owner, name)
        return self.replace(owner, name, wraps(original)(decorator(original)))

    def add_hook(self, register: Callable[[Any], Handle], hook: Function) -> Handle:
        """Install a process-wide hook through a library's `register`, which this group must list."""
        self._check(register.__name__)
        return register(hook)

    def _check(self, name: str) -> None:
        if name not in self._names:
            raise LookupError(f"{self} does not list {name}; add it there and to docs/reference/patches.md")


def around(hook: Function) -> Callable[[Function], Function]:
    """Return a decorator that turns a call `function(...)` into `hook(function, ...)`."""

    def decorator(original: Function) -> Function:
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            return hook(original, *arguments, **keywords)

        return wrapper

    return decorator


def replaced(owner: Any, name: str, value: Any) -> ExitStack:
    """Set an attribute of `owner`, and return a context manager that restores it.

    Call this directly only for data, such as a setting. Functions are patched through `Patch`.
    """
    members = vars(owner)
    undo = ExitStack()
    put: Function
    remove: Function
    if isinstance(owner, type):
        put = partial(setattr, owner, name)
        remove = partial(delattr, owner, name)
    else:  # bypass the object's own __setattr__
        put = partial(members.__setitem__, name)
        remove = partial(members.pop, name, None)
    undo.callback(partial(put, members[name]) if name in members else remove)
    put(value)
    return undo
