"""The `Program` base class, and the code that imports, validates and instantiates a user's program."""

import difflib
import importlib
from abc import ABC, abstractmethod
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.runtime.import_path import module_name_conflict, prepend_import_path
from backupsync.runtime.signatures import signature_of
from backupsync.spec.program import ProgramSpec
from backupsync_worker.runtime.program_errors import is_transient
from backupsync_worker.tensors.seeding import seed_everything

_NOT_WRAPPED: Final = (ProgramError, MemoryError, torch.OutOfMemoryError)
"""These are not wrapped in a ProgramError, as they are already clear, or not the program's fault."""
_REQUIRED_METHODS: Final = ("model", "dataset", "loss")

_NO_PYTHON_FILES: Final = (
    "that directory contains no Python files. Put the program next to the manifest for `backupsync run` or "
    "`backupsync submit`; with `kubectl apply`, put it into the ConfigMap that spec.program.configMap names, "
    "or build it into the image"
)


class Program(ABC):
    """Base class for a training program: a model, a dataset and a loss. BackupSync runs the loop.

    Name your subclass in the manifest as `spec.program.entrypoint`. Its constructor receives
    `spec.program.args` as keyword arguments.

    A subclass may define more methods:

    - `optimizer(self, model)` returns an optimizer or a list of them, in place of `spec.training.optimizer`.
      Only its class, arguments and parameter groups are used: the aggregator or the shards build their own,
      and step that. The class may come from any module that they can import.
    - `schedule(self, optimizer, step)` sets values of the parameter groups for one update, in place of
      `spec.training.schedule`. It gets what `optimizer` returned, and a [`Step`](#step). Before each call,
      the groups are reset to their first values, and `initial_lr` is set. Each worker calls it for each
      gradient, and the values of the first accepted one apply. `warmup` and `scaling` then multiply the
      rates.
    - `before_iteration(self, model, step)` does what must happen once per update, such as moving a teacher.
      Each worker calls it once in each iteration in which it computes, before `schedule` and `loss`. It
      starts from the job's current parameters, buffers and program state, with the same random numbers in all
      workers, and its writes to them count once. It runs without gradients and without autocast.
    - `evaluate(self, model) -> dict[str, float]` returns validation metrics. It runs in eval mode without
      gradients, on a copy of the model (with the averaged parameters, if the job keeps an average).
      It runs under `training.autocast` if the model has half-precision parameters, and otherwise without.
      Meanwhile, hooks and the modules and parameters that you keep on `self` see that copy's state. Changes
      to the model are undone afterwards, but not those to an object that your program also holds, such as a
      configuration. The copy has its own `Parameter` objects, so look them up by name in each evaluation.
      A hook that `evaluate` leaves registered is called in later evaluations, which ignore its result, and
      never in training.
    - `collate(self, examples: list) -> batch` replaces torch's `default_collate`.
    - `lengths(self, dataset) -> list[int]` returns the length of each example. Only a job with
      `spec.training.loader.groupByLength` calls it.
    """

    @abstractmethod
    def model(self) -> nn.Module:
        """Build the model. Random initialization is seeded from `spec.training.seed`.

        Returns:
            A newly initialized model. BackupSync moves it to the job's device.
        """

    @abstractmethod
    def dataset(self) -> Any:
        """Load the training data.

        Every worker reads the whole of an `IterableDataset` and keeps only its share. A stream that is slow
        to read can define `shard(self, rank, total)`, which returns one data shard. If that is a new object
        with a state, other workers continue the data shard of a slow or lost one.

        After a crash or a stop, a stream with `state_dict` and `load_state_dict` continues near its place.
        Any other is read again from its start.

        `spec.training.loader.workers` processes prefetch data and run `collate`. As in torch, changes to the
        dataset, and to the variables of your modules that it reads, reach them in the next pass. They get
        their copy of a stream once, at the first mini-batch.

        Returns:
            A torch `Dataset`, an `IterableDataset`, or a list or tuple of examples.
        """

    @abstractmethod
    def loss(self, model: nn.Module, batch: Any) -> Tensor | tuple[Tensor, float | Tensor] | None:
        """Run the forward pass and compute the loss. Do not call `backward()`.

        Args:
            model: The model from `model()`. Its parameters are valid only inside `loss()`; they may change
                between calls.
            batch: One collated micro-batch, on the job's device.

        Returns:
            The mean loss over the batch, as a scalar tensor that requires grad. If the mean is not over
                examples but, say, over labelled tokens, return `(loss, token_count)`. The job then averages
                over all tokens, however they are split into batches. None skips the batch.
        """


def load_program(spec: ProgramSpec, directory: Path | str) -> Program:
    """Import and instantiate the class in `spec.program.entrypoint`, searching `directory` first.

    Any class with the methods of `Program` is accepted. Raises ProgramError, chained to the user's exception
    if there is one. Transient errors, such as a failed download, propagate unchanged.
    """
    if spec.entrypoint is None:
        raise ProgramError(
            f"spec.program.entrypoint: is not set, so there is no Program class to load; {spec.script!r} is "
            "a script with its own loop"
        )
    module_name, _, class_name = spec.entrypoint.partition(":")
    program_directory = Path(directory).resolve()
    prepend_import_path(program_directory)
    module = _import(spec.entrypoint, module_name, program_directory)
    program_class = _find_class(module, class_name, spec.entrypoint)
    missing = [name for name in _REQUIRED_METHODS if not callable(getattr(program_class, name, None))]
    missing += sorted(set(getattr(program_class, "__abstractmethods__", ())) - set(missing))
    if missing:
        raise ProgramError(
            f"spec.program.entrypoint = {spec.entrypoint!r}: {class_name} lacks the method(s) "
            f"{', '.join(missing)}; a program must define model(), dataset() and loss(model, batch)"
        )
    _check_arguments(program_class, spec)
    try:
        program: Program = program_class(**spec.args)
    except Exception as error:
        if isinstance(error, _NOT_WRAPPED) or is_transient(error):
            raise
        raise ProgramError(
            f"spec.program.args = {spec.args!r}: {class_name}(...) raised {type(error).__name__}: {error}"
        ) from error
    return program


def build_model(program: Program, seed: int) -> nn.Module:
    """Build the program's model from the job's seed. Raises ProgramError if it is not a module."""
    seed_everything(seed, "init")
    model: Any = program.model()
    if not isinstance(model, nn.Module):
        raise ProgramError(
            f"{type(program).__name__}.model(): returned a {type(model).__name__}, but must return a "
            "torch.nn.Module"
        )
    return model


def build_dataset(program: Program) -> Any:
    """Return the program's training data. Raises ProgramError if it returns none."""
    dataset = program.dataset()
    if dataset is None:
        raise ProgramError(
            f"{type(program).__name__}.dataset(): returned None; return the training data (a torch Dataset, "
            "a list of examples, or an IterableDataset)"
        )
    return dataset


def example_lengths(program: Program, dataset: Any) -> Iterable[float]:
    """Call the program's `lengths`, or raise ProgramError if it has none."""
    lengths_of = getattr(program, "lengths", None)
    if not callable(lengths_of):
        raise ProgramError(
            f"spec.training.loader.groupByLength = true: {type(program).__name__} has no method "
            "lengths(self, dataset); add one that returns a number for each example, such as its count of "
            "tokens, or remove groupByLength"
        )
    lengths: Iterable[float] = lengths_of(dataset)
    return lengths


def _import(entrypoint: str, name: str, directory: Path) -> ModuleType:
    importlib.invalidate_caches()
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not (name + ".").startswith(error.name + "."):
            raise _import_failed(entrypoint, name, directory, error) from error
        modules = sorted(p.stem for p in directory.glob("*.py"))
        raise ProgramError(
            f"spec.program.entrypoint = {entrypoint!r}: there is no module {error.name!r} in {directory} nor "
            f"on the Python path; {_suggest(name, modules, 'modules there') if modules else _NO_PYTHON_FILES}"
        ) from None
    except Exception as error:
        if isinstance(error, _NOT_WRAPPED) or is_transient(error):
            raise
        raise _import_failed(entrypoint, name, directory, error) from error
    if conflict := module_name_conflict(name, directory):
        raise ProgramError(f"spec.program.entrypoint = {entrypoint!r}: {conflict}")
    return module


def _import_failed(entrypoint: str, name: str, directory: Path, error: Exception) -> ProgramError:
    conflict = module_name_conflict(error.name or "", directory) if isinstance(error, ImportError) else ""
    return ProgramError(
        f"spec.program.entrypoint = {entrypoint!r}: importing {name} raised {type(error).__name__}: {error}; "
        + (conflict or "fix the program, or install the packages that it needs")
    )


def _find_class(module: ModuleType, name: str, entrypoint: str) -> type[Any]:
    program_class = getattr(module, name, None)
    if isinstance(program_class, type):
        return program_class
    problem = "has no class"
    if program_class is not None:
        problem = f"has a {type(program_class).__name__}, not a class, named"
    classes = [n for n, c in vars(module).items() if isinstance(c, type) and c.__module__ == module.__name__]
    raise ProgramError(
        f"spec.program.entrypoint = {entrypoint!r}: {module.__name__} {problem} {name}; "
        f"{_suggest(name, classes, 'classes there')}"
    )


def _check_arguments(program_class: type[Any], spec: ProgramSpec) -> None:
    signature = signature_of(program_class)
    try:
        signature.bind(**spec.args)
    except TypeError as error:
        accepted = [p.name for p in signature.parameters.values() if p.kind is not p.VAR_KEYWORD]
        unknown = next((name for name in spec.args if name not in accepted), "")
        raise ProgramError(
            f"spec.program.args = {spec.args!r}: {program_class.__name__}: {error}; "
            f"{_suggest(unknown, accepted, 'arguments of its constructor')}"
        ) from None


def _suggest(name: str, candidates: Iterable[str], what: str) -> str:
    candidates = list(candidates)
    close = difflib.get_close_matches(name, candidates, n=1)
    if close:
        return f"did you mean {close[0]}?"
    return f"{what}: {', '.join(candidates) or 'none'}"
