"""Runs the program's `evaluate` on a copy of the model, leaving the training model unchanged."""

import logging
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
from torch import nn

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import EVALUATION_ABORTED, Evaluated
from backupsync.protocol.wire.schema import Schema
from backupsync.reasons import Notice
from backupsync.spec import JobSpec
from backupsync_worker.runtime.debugging import DEBUGGING
from backupsync_worker.runtime.program_errors import trim_traceback
from backupsync_worker.telemetry.metric_validation import MAX_ERROR_LENGTH, split_metrics, summarize_problems
from backupsync_worker.tensors.accumulation import autocast_context
from backupsync_worker.tensors.eval_model_copy import (
    copy_model,
    copy_plain_attributes,
    module_pairs,
    object_attributes,
    sync_copy,
)
from backupsync_worker.tensors.eval_state import Pair, use_copied_state
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.model_layout import ModelLayout
from backupsync_worker.tensors.seeding import fork_rng, seed_everything
from backupsync_worker.training.evaluation_hooks import EvaluationHooks

_HOOK_KEY = -1
_HALF_PRECISION = (torch.float16, torch.bfloat16)

_check: ContextVar[Callable[[], None]] = ContextVar("check", default=lambda: None)
"""Runs before each module's forward. The hook does not hold it, so that `evaluate` can pickle its model."""
_log = logging.getLogger(__name__)


class Interrupted(BaseException):  # a program's `except Exception` must not swallow it
    """Aborts the program's running `evaluate`, as when the aggregator cancels it or the worker must stop."""


class Evaluator:
    """Runs the program's `evaluate` on a copy of the model, in eval mode and without gradients.

    The copy shares the memory of the frozen parameters that are on a GPU or local to this process. While
    `evaluate` runs, the training model's modules and tensors temporarily take on the copy's state, so that
    code that refers to them also sees the weights being evaluated.
    """

    def __init__(
        self,
        trained: ModelLayout,
        evaluate: Callable[[nn.Module], Mapping[str, Any]],
        spec: JobSpec,
        notice: Notice = lambda *_: None,
    ) -> None:
        model = trained.model
        self._evaluate = evaluate
        self._notice = notice
        self._watched = frozenset(spec.watched_metrics.values())
        self._trained = trained
        self._seed = spec.training.seed
        self._autocast = spec.training.autocast
        self._model = model
        self._wire = spec.aggregation.wire
        self._program = getattr(evaluate, "__self__", None)
        self._hooks = EvaluationHooks(model)
        try:
            self._refresh_copy()  # fail before training if the model cannot be copied
        except (ProgramError, MemoryError, torch.OutOfMemoryError):
            raise
        except Exception as error:
            raise ProgramError(
                f"model {type(model).__name__}: cannot be copied for evaluation (copy.deepcopy: {error}); "
                "store objects that cannot be copied outside the module"
            ) from error
        self._schema = self._flat.schema

    @property
    def shares_frozen(self) -> bool:
        """Whether the copy shares frozen parameters on a GPU, so that writing them affects training too."""
        return bool(self._frozen_on_gpu())

    def _frozen_on_gpu(self) -> list[torch.Tensor]:
        places = self._trained.places.values()
        return [place.first for place in places if place.role == "frozen" and not place.first.is_cpu]

    def _refresh_copy(self) -> list[Pair]:
        """Copy the model again, as either may have changed, and return the (original, copy) pairs."""
        local = self._trained.local
        objects = object_attributes(self._model)
        pairs: list[Pair] = []
        copy = copy_model(self._model, [*self._frozen_on_gpu(), *local.values()], self._evaluate, pairs)
        if not any(isinstance(parameter, nn.Parameter) for parameter in copy.parameters()):
            raise ProgramError(
                f"model {type(self._model).__name__}: torch loses the parameters of a scripted module when "
                "it is copied for evaluation; script the model after training, or remove evaluate()"
            )
        self._flat = FlatModel(
            copy,
            self._wire.gradient_dtype,
            self._wire.chunk_bytes,
            trains=False,
            local=local,
            program=self._program,
        )
        self._objects = objects
        self._copy = copy
        for module in copy.modules():
            _add_hook(module, _before_forward)
        return pairs

    def _load_copy(
        self, moving: Sequence[Buffer], frozen: Sequence[Buffer] | None, schema: Schema
    ) -> list[Pair]:
        try:
            pairs = self._refresh_copy()
        except Exception as error:
            # The model now holds something that cannot be copied, so update the previous copy.
            _log.debug(
                "cannot make a new copy of the model for evaluate(); updating the previous copy",
                exc_info=error,
            )
            with torch.no_grad():
                sync_copy(self._copy, self._model, self._objects)
            pairs = module_pairs(self._model, self._copy)
        if schema.hash != self._flat.schema.hash:
            self._flat.adopt(schema)
        if frozen is not None:
            self._flat.load("frozen", *frozen)
        self._flat.load("moving", *moving)
        return pairs

    def _call_evaluate(self, pairs: list[Pair]) -> tuple[dict[str, float], dict[object, str]]:
        # A program may keep the copy. But a hook must get the module on which it was registered.
        has_hooks = self._model._forward_hooks or self._model._forward_pre_hooks
        model = self._model if has_hooks else self._copy
        try:
            with torch.no_grad(), use_copied_state(pairs), self._hooks.installed(), self._precision():
                model.eval()
                return split_metrics(self._evaluate(model), self._watched)
        finally:
            self._hooks.renew_training_hooks()
            if self._program is self._model:  # it must not forget what `evaluate` has noted on `self`
                copy_plain_attributes(self._model, self._copy)

    def _precision(self) -> AbstractContextManager[Any]:
        """Return the job's autocast if the model may need it to run; others keep their full precision."""
        if any(parameter.dtype in _HALF_PRECISION for parameter in self._copy.parameters()):
            return autocast_context(self._autocast, self._flat.device)
        return nullcontext()

    def run(
        self,
        iteration: int,
        moving: Sequence[Buffer],
        frozen: Sequence[Buffer] | None,
        check: Callable[[], None],
        schema: Schema | None = None,
    ) -> Evaluated:
        """Load the sections into the model's copy, and run the program's `evaluate` on it.

        Errors other than MemoryError are returned in the result, not raised. `check` is called before every
        submodule's forward and may raise Interrupted. `schema` gives the tensor layout if it has changed
        since the start.
        """
        began = time.monotonic()
        previous_check = _check.set(check)
        try:
            with fork_rng():
                seed_everything(self._seed, "evaluation copy", iteration)  # for the model's own generators
                pairs = self._load_copy(moving, frozen, schema or self._schema)
                seed_everything(self._seed, "evaluate", iteration)
                metrics, problems = self._call_evaluate(pairs)
        except Interrupted:
            return Evaluated(iteration, seconds=time.monotonic() - began, error=EVALUATION_ABORTED)
        except MemoryError:
            raise
        except ProgramError as error:
            DEBUGGING.before_tolerating(error)
            _log.warning(
                "evaluation of iteration %d failed: %s", iteration, error, exc_info=trim_traceback(error)
            )
            return Evaluated(iteration, seconds=time.monotonic() - began, error=str(error)[:MAX_ERROR_LENGTH])
        except Exception as error:
            DEBUGGING.before_tolerating(error)
            _log.warning("evaluation of iteration %d failed", iteration, exc_info=trim_traceback(error))
            text = "".join(traceback.format_exception(error))[-MAX_ERROR_LENGTH:]
            return Evaluated(iteration, seconds=time.monotonic() - began, error=text)
        finally:
            _check.reset(previous_check)
        return Evaluated(iteration, metrics, time.monotonic() - began, self._report_invalid(problems))

    def _report_invalid(self, problems: Mapping[object, str]) -> str | None:
        """Warn about invalid metrics, and return an error if `stopWhen` or `best` needs one of them."""
        if not problems:
            return None
        fact = f"{summarize_problems(problems.values())}; the other metrics are recorded"
        remedy = "return each number under a name of its own, and save other results from `evaluate` itself"
        self._notice(reasons.INVALID_METRIC, fact, remedy)
        return (
            summarize_problems([problem for name, problem in problems.items() if name in self._watched])
            or None
        )


def _before_forward(*_: Any) -> None:
    if not torch.compiler.is_compiling():  # torch cannot trace the check
        _check.get()()


def _add_hook(module: nn.Module, hook: Callable[..., None]) -> None:
    hooks = module._forward_pre_hooks
    handle = module.register_forward_pre_hook(hook)
    # torch.compile guards on the keys. With new ones it would recompile each copy, and fail at the ninth.
    hooks[_HOOK_KEY] = hooks.pop(handle.id)
