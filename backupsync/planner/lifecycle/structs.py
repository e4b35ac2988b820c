"""`msgspec.structs.replace` for the planner, in a form whose field names and values mypy checks.

msgspec declares the changes as `Any`. mypy has a built-in check for `dataclasses.replace`, which takes the
same arguments, and applies it to structs too.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dataclasses import replace
else:
    from msgspec.structs import replace

__all__ = ["replace"]
