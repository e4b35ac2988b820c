"""Finds the passwords and tokens in addresses such as `https://ci:TOKEN@example.com/simple`."""

import re
from collections.abc import Callable
from typing import Final

PIP_VARIABLE: Final = re.compile(r"\$\{([A-Z0-9_]+)\}")
"""A reference to an environment variable in a pip requirement."""
_LOGIN: Final = re.compile(r'(https?://|://(?=[^\s/?#"]*:[^\s/?#"]*@))([^\s/?#"]+)(?=@)')
"""Over HTTP, a user name alone is usually a token. Elsewhere, as in `ssh://git@host`, it is not secret."""
_SIGNATURE: Final = re.compile(r'(?i)([?&][\w.-]*(?:token|sig|signature|key|password|secret)=)([^\s&#"]+)')


def replace_passwords(
    text: str, replace: Callable[[str], str], variable: re.Pattern[str] = PIP_VARIABLE
) -> str:
    """Return `text` with `replace` applied to each address's login, and to tokens in its query.

    Whatever precedes a reference to a `variable`, as in `ci:${TOKEN}`, is a user name and stays.
    """

    def replace_literal(match: re.Match[str]) -> str:
        start = max((reference.end() for reference in variable.finditer(match[2])), default=0)
        literal = match[2][start:]
        return match[1] + match[2][:start] + replace(literal) if literal.strip(":") else match[0]

    return _SIGNATURE.sub(replace_literal, _LOGIN.sub(replace_literal, text))


def has_password(text: str) -> bool:
    """Whether an address in `text` has a password or token that is written out."""
    return replace_passwords(text, lambda _: "") != text


def hide_passwords(text: str) -> str:
    """Return `text` as a message may show it."""
    return replace_passwords(text, lambda _: "****")
