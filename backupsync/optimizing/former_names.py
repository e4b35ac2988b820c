"""Names that the first version gave to tensors below torch's activation checkpointing.

It named them by their path through the wrappers; today they have their keys in `state_dict()`, which leaves
the wrappers out. Manifests and checkpoints of that version have the former names.
"""

from typing import Final

from backupsync.wire.schema import Schema

_WRAPPER: Final = "_checkpoint_wrapped_module."


def name_today(name: str) -> str:
    """Return what a tensor is called now; also a pattern of names."""
    return name.replace(_WRAPPER, "")


def has_former_names(schema: Schema) -> bool:
    """Whether the first version named these tensors, and would be understood otherwise today."""
    return any(name_today(entry.name) != entry.name for entry in schema.entries)
