"""Every library whose private names we use has a version range, and its installed version has those names.

The search goes by name alone, so it misses a new name that our own code also defines.
"""

import ast
import re
import tomllib
from importlib.util import find_spec
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PRIVATE = re.compile(r"_[A-Za-z]\w*")
NAMES = {
    "datasets": "_distributed _ex_iterable",
    "kopf": "_cogs _core",
    "numpy": "_bit_generator _mmap _rand",
    "torch": """_allgather_base _apply _autograd _backward_hooks _backward_pre_hooks _base
        _BaseDataLoaderIter _BatchNorm _buffers _C _cdata _distributed_c10d _dump_fr_trace
        _dump_nccl_trace _reduce_scatter_base _functional_collectives _MultiProcessingDataLoaderIter
        _reset _index_sampler _device_types _engine_run_backward _SingleProcessDataLoaderIter
        _checkpoint_wrapped_module _CheckpointFrame _comm_hooks _compile _current_graph_task_id
        _delay_all_reduce_all_params _devices _disable_dynamo _dynamo _enabled _execution_engine
        _foreach_copy_ _foreach_mul_ _foreach_norm _foreach_zero_ _forward_hooks
        _forward_hooks_always_called _forward_hooks_with_kwargs _forward_pre_hooks
        _forward_pre_hooks_with_kwargs _functions _functorch _get_backend _get_default_store
        _static_graph_delay_allreduce_enqueued _get_current_function_mode_stack _pop_mode _push_mode
        _get_sequence_nr _get_sequence_number_for_group _in_backward_optimizers _inductor _input_metadata
        _is_view _join_config _metadata _module_parameters _modules _monitor_workers _Options _orig
        _orig_mod _parameters _post_accumulate_grad_hooks _post_forward _pre_forward _raw_saved_
        _register_accum_grad_hook _match_all_reduce_for_bwd_pass _saved_other _schema _sequence_nr
        _start_workers _storage_Use_Count _timeout _u _use_python_reducer _v _version _exit_barrier
        _world _backend _end_coalescing _cuda_synchronize _accelerator_synchronizeDevice
        _contextlib _internal _untyped_storage _schedulers _milestones _num_yielded _python_dispatch
        _optimizer_step_pre_hooks _optimizer_step_post_hooks _wrapped_by_lr_sched _utils""",
}
NOT_IN_EVERY_SOURCE = """_get_sequence_number_for_group _Options _raw_saved_ _dump_fr_trace
    _dump_nccl_trace _saved_other"""
"""Names that only compiled code defines, or that we use only in the versions that have them."""
PYTHON = """_asdict _clear _current_exceptions _current_frames _exit _fields _forkserver _forkserver_pid
    _getframe _Pointer _inst _make _parent_process _replace _run_exitfuncs _threading_atexits"""
OTHERS = "_backupsync_scaled _backupsync_seed _request_timeout"
"""Names that we set on other objects, and a documented argument of the Kubernetes client."""


def mentioned(node):
    match node:
        case ast.Attribute(attr=text) | ast.keyword(arg=str(text)) | ast.alias(name=text):
            return text.split(".")
        case ast.ImportFrom(module=str(text)) | ast.Constant(value=str(text)) if " " not in text:
            return text.split(".")
    return []


def defined(node):
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return name
        case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
            return name
    return None


def test_the_table_lists_the_private_names_that_we_use():
    used, ours = {}, set()
    for package in PYPROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]:
        for file in (ROOT / package).rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_bytes())):
                used.update((name, file.name) for name in mentioned(node) if PRIVATE.fullmatch(name))
                ours.add(defined(node))
    listed = set(" ".join(NAMES.values()).split())
    known = ours.union(listed, PYTHON.split(), OTHERS.split())

    unknown = {name: file for name, file in used.items() if name not in known}
    assert not unknown, f"add {unknown} to NAMES under their library, or to PYTHON or OTHERS"
    assert not listed - set(used) - ours, "remove these from NAMES"


@pytest.mark.parametrize("library", NAMES)
def test_every_requirement_of_the_library_has_both_bounds(library):
    project = PYPROJECT["project"]
    requirements = map(
        Requirement, chain(project["dependencies"], *project["optional-dependencies"].values())
    )
    bounds = [{one.operator for one in r.specifier} for r in requirements if r.name == library]
    assert bounds
    assert all({">=", "<"} <= operators for operators in bounds)


@pytest.mark.parametrize("library", NAMES)
def test_the_installed_version_has_the_names(library):
    if (spec := find_spec(library.replace("-", "_"))) is None:
        pytest.skip(f"{library} is not installed")
    missing = set(NAMES[library].split()) - set(NOT_IN_EVERY_SOURCE.split())
    for file in Path(spec.origin).parent.rglob("*.py*"):
        if missing and file.suffix in (".py", ".pyi"):
            missing -= set(PRIVATE.findall(file.read_text(errors="replace")))
    assert not missing
