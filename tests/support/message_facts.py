"""Checks the facts in a message, such as its reason, field and value, without fixing its wording."""

import re
from collections.abc import Iterable


def mentions(text: str | Iterable[str], *facts: str) -> bool:
    """Whether one line has all the facts, in this order and as whole words: "2" is not in "12" or "2.5"."""
    lines = (text if isinstance(text, str) else "\n".join(text)).splitlines()
    edge = r"(?!(?<=\w)\w|(?<=\d)\.\d|(?<=\d\.)\d|(?<= -)\d)"
    pattern = ".*".join(edge + re.escape(fact) + edge for fact in facts)
    return any(re.search(pattern, line) for line in lines)
