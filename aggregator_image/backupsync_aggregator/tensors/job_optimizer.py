"""Gives the manifest's optimizer the same form as a program's, and answers questions about that form."""

from collections.abc import Sequence

from backupsync.optim.described import TORCH_MODULE, is_elementwise, is_from_torch, optimizer_class
from backupsync.optim.optimizer import IMPLEMENTATION, KIND, assign_groups
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import (
    DescribedGroup,
    DescribedOptimizer,
    OptimizerDescription,
)
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec, OptimizerSpec


def job_optimizer(
    spec: JobSpec, schema: Schema, program_optimizer: OptimizerDescription | None
) -> OptimizerDescription:
    """Return the optimizer that the aggregator or its shards run: the manifest's, or else the program's."""
    if spec.central_optimizer is not None:
        parameters = [entry for entry in schema.entries if entry.role != "buffer"]
        return _describe(spec.central_optimizer, parameters)
    assert program_optimizer is not None, "the job began before a worker had described its optimizer"
    return program_optimizer


def _describe(spec: OptimizerSpec, parameters: Sequence[TensorEntry]) -> OptimizerDescription:
    """Describe the manifest's optimizer. Its first group has the parameters that match no pattern."""
    assigned = assign_groups(spec, parameters)
    names = list(dict.fromkeys(group.keywords.get(KIND, spec.name) for group in assigned))
    groups = tuple(
        DescribedGroup(
            names.index(group.keywords.get(KIND, spec.name)),
            tuple(parameters[position].name for position in group.positions),
            {key: value for key, value in group.keywords.items() if key not in (*IMPLEMENTATION, KIND)},
        )
        for group in assigned
    )
    # The manifest can choose the implementation only for a single class.
    arguments = assigned[0].keywords if len(names) == 1 else {"lr": spec.lr}
    return OptimizerDescription(
        tuple(DescribedOptimizer(TORCH_MODULE, name, arguments) for name in names), groups
    )


def import_classes(description: OptimizerDescription) -> None:
    """Import all classes now, as that can take many seconds. Raises ProgramError if one cannot be."""
    for optimizer in description.optimizers:
        optimizer_class(optimizer)


def only_from_torch(description: OptimizerDescription) -> bool:
    """Whether all classes are torch's own."""
    return all(map(is_from_torch, description.optimizers))


def only_elementwise(description: OptimizerDescription) -> bool:
    """Whether every tensor can be stepped in slices."""
    return all(map(is_elementwise, description.optimizers))


def optimizers_by_parameter(description: OptimizerDescription) -> dict[str, DescribedOptimizer]:
    """Return the optimizer of each parameter that is in a group, by the parameter's name."""
    return {
        name: description.optimizers[group.optimizer]
        for group in description.groups
        for name in group.parameters
    }


def stepped_whole(description: OptimizerDescription) -> set[str]:
    """Return the names of the parameters that must not be sliced."""
    return {
        name
        for group in description.groups
        if not is_elementwise(description.optimizers[group.optimizer])
        for name in group.parameters
    }


def class_path(optimizer: DescribedOptimizer) -> str:
    """Return the class's name with its module, such as `torch.optim.AdamW`."""
    return f"{optimizer.module}.{optimizer.name}"
