"""Warns of frozen parameters that `model()` has drawn at random, if the job's files will not hold them.

While the model is built, a sample of each random tensor is recorded. A parameter is random if it still has
such a sample. Pretrained values that overwrite a random initialization therefore count, in whatever way and
in whichever thread they are loaded, and the model is built only once.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.spec import TrainingSpec
from backupsync_worker.tensors.seeding import stream_seed

_DRAWS: Final = frozenset(
    {"rand", "rand_like", "randn", "randn_like", "normal", "normal_", "uniform_", "kaiming_uniform_"}
)
"""The names of the torch functions that draw random weights. The other functions of `nn.init` call these."""
_KEEPS_RANDOM: Final = frozenset(
    {"add", "add_", "sub", "sub_", "mul", "mul_", "div", "div_", "erfinv_", "clamp_", "where"}
    | {"to", "half", "bfloat16", "float", "double"}
)
"""The functions that scale, truncate or cast random weights, so that the result is random too."""
_SAMPLE_LENGTH: Final = 16
"""How many values of a randomly drawn tensor are recorded, to recognize it later among the parameters. They
are enough that a pretrained tensor does not match by chance, even in bfloat16."""
_SHOWN_NAMES: Final = 3

Sample = tuple[float, ...]


class RandomFrozenParametersCheck:
    """Warns of frozen parameters with random values in a job with `frozenParameters: Local`.

    No file of such a job holds the frozen parameters, so the trained model could not be loaded from its file
    alone.
    """

    def __init__(self, training: TrainingSpec, notice: Notice) -> None:
        self._training = training
        self._notice = notice
        self._samples: dict[str, Sample] = {}
        """A few values of each frozen parameter that was random when the model was built, by name, to tell
        later whether it still is."""

    def watch(self, build: Callable[[], nn.Module]) -> nn.Module:
        """Call `build`, record which frozen parameters it initialized at random, and return its model."""
        if self._training.frozen_parameters != "Local":
            return build()
        with _RandomSamples(stream_seed(self._training.seed, "init")) as drawn:
            model = build()
        # PEFT trains a copy of a new head, and keeps the original frozen and unused.
        trained = {_sample(parameter) for parameter in model.parameters() if parameter.requires_grad}
        for name, parameter in model.named_parameters():
            sample = _sample(parameter)
            if sample in drawn.samples and sample not in trained:
                self._samples[name] = sample
        return model

    def report(self, model: nn.Module) -> None:
        """Warn of frozen parameters that still have their random initial values.

        It does so only with `frozenParameters: Local`, with which neither checkpoints nor the trained model's
        file hold them. Call it after any starting weights are loaded into `model`.
        """
        names = [
            name
            for name, parameter in model.named_parameters()
            if name in self._samples
            and not parameter.requires_grad
            and _sample(parameter) == self._samples[name]
        ]
        if not names:
            return
        more = f" and {len(names) - _SHOWN_NAMES} more" if len(names) > _SHOWN_NAMES else ""
        self._notice(
            reasons.RANDOM_FROZEN_PARAMETERS,
            f"model() has frozen {', '.join(names[:_SHOWN_NAMES])}{more} at random values, and with "
            "spec.training.frozenParameters = Local no file of the job holds them",
            "train them if they are a new head, with PEFT by setting task_type or modules_to_save; otherwise "
            "load the result only with backupsync.load_model(), which draws the same values again",
        )


class _RandomSamples(TorchFunctionMode):
    """A torch function mode that records a few values of each random tensor drawn from the job's seed."""

    def __init__(self, torch_seed: int) -> None:
        super().__init__()
        self._torch_seed = torch_seed
        self.samples: set[Sample] = set()

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        keywords = kwargs or {}
        if torch.compiler.is_compiling() or not self._gives_random(func, args, keywords):
            return func(*args, **keywords)
        result = func(*args, **keywords)
        if sample := _sample(result):
            self.samples.add(sample)
        return result

    def _gives_random(self, func: object, args: Sequence[Any], keywords: Mapping[str, Any]) -> bool:
        name = getattr(func, "__name__", "")
        if name in _DRAWS:  # a program that sets its own seed gets the same values outside the job
            return keywords.get("generator") is None and torch.initial_seed() == self._torch_seed
        return name in _KEEPS_RANDOM and any(_sample(argument) in self.samples for argument in args)


def _sample(tensor: object) -> Sample:
    """Return a few values of a tensor to recognize it by; `()` if they cannot be read, or are all equal.

    They come from its middle, because the first and last rows of an embedding are often set separately.
    """
    is_tracing = torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]
    if is_tracing or type(tensor) not in (Tensor, nn.Parameter):
        return ()
    assert isinstance(tensor, Tensor)
    if not tensor.is_floating_point():
        return ()
    try:
        values = tensor.detach().reshape(-1)
        start = max(0, (len(values) - _SAMPLE_LENGTH) // 2)
        sample = tuple(values[start : start + _SAMPLE_LENGTH].tolist())
    except (RuntimeError, ValueError):  # a meta, sparse or batched tensor
        return ()
    return sample if len(set(sample)) > 1 else ()
