"""An optimizer as plain data, from which the aggregator and the shards build their own."""

from typing import Any

from msgspec import Struct


class DescribedOptimizer(Struct, frozen=True, forbid_unknown_fields=True):
    """One of the optimizers that `Program.optimizer` has returned."""

    module: str
    """The module from which its class is imported."""
    name: str
    """The qualified name of its class."""
    arguments: dict[str, Any]
    """The constructor's arguments, without the parameters."""


class DescribedGroup(Struct, frozen=True, forbid_unknown_fields=True):
    """A parameter group of one of the optimizers."""

    optimizer: int
    """An index into `OptimizerDescription.optimizers`."""
    parameters: tuple[str, ...]
    """The parameters' names in the schema, in the group's order."""
    settings: dict[str, Any]
    """The group's values, without `params`."""


class OptimizerDescription(Struct, frozen=True, forbid_unknown_fields=True):
    """The optimizers of a job, and the parameter groups of all of them in order."""

    optimizers: tuple[DescribedOptimizer, ...]
    groups: tuple[DescribedGroup, ...]
    couples_tensors: bool = False
    """Whether the step of one tensor depends on others, so that one optimizer object must have them all."""
    has_schedule: bool = False
    """Whether the program has the method `schedule`."""
