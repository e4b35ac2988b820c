"""Decodes text files as `kubectl` does, and detects look-alike characters and mistyped numbers.

UTF-16, byte-order marks and all line endings are accepted. Encodings that `kubectl` would silently misread
are rejected with their cause.
"""

import codecs
import re
import unicodedata
from typing import Final

_UTF16_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_UTF32_MARKS: Final = (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)
_REMEDY: Final = "save it as UTF-8"
_NO_TEXT: Final = {
    b"PK\x03\x04": "an office document or an archive: save a table as CSV, and anything else as plain text",
    b"{\\rtf": "rich text (RTF): save it as plain text",
    b"\x1f\x8b": "a compressed file: unpack it first",
}

_INVISIBLE: Final = "\u00a0\u00ad\u200b\u200c\u200d\u200e\u200f\u202f\u2060\ufeff"
_UNSEEN: Final = re.compile(f"[{_INVISIBLE}\x85\u1680\u2000-\u200a\u2028-\u202e\u205f-\u2069\u3000]")
"""Matches any blank or invisible Unicode character other than ASCII whitespace. Those not in `_INVISIBLE` are
allowed anywhere in a YAML value."""
_AS_SYNTAX: Final = re.compile(rf"^(?:-|[\w./-]+:){_UNSEEN.pattern}")
_BEFORE_COMMENT: Final = re.compile(f"{_UNSEEN.pattern}# ")
_QUOTES: Final = "\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb\u2039\u203a"
_DASHES: Final = "\u2010\u2011\u2012\u2013\u2014\u2212"
_PLAIN_CHARACTERS: Final = dict.fromkeys(_DASHES, "-") | dict.fromkeys(_INVISIBLE, "")
_NUMBER: Final = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?")
_COMMA: Final = re.compile(r"([-+]?)(\d+),(\d+)([eE][-+]?\d+)?")
_GROUPED: Final = re.compile(r"[-+]?\d{1,3}([,.' ])\d{3}(\1\d{3})+|[-+]?\d{1,3}(['\s]\d{3})+")


def decode(data: bytes) -> str:
    """Decode UTF-8 or UTF-16, with Unix line endings. Raises ValueError with the cause and a remedy."""
    if kind := next((kind for begin, kind in _NO_TEXT.items() if data.startswith(begin)), None):
        raise ValueError(f"is {kind}")
    if data.startswith(_UTF32_MARKS):
        raise ValueError(f"is UTF-32: {_REMEDY}")
    if not data.startswith(_UTF16_MARKS) and b"\0" in data[:4]:
        raise ValueError(f"is UTF-16 without a byte-order mark, or not text at all: {_REMEDY}")
    encoding = "utf-16" if data.startswith(_UTF16_MARKS) else "utf-8-sig"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise ValueError(_undecodable(data, error)) from error
    if "\r---" in text and "\n" not in text:
        raise ValueError(
            "has classic Mac (CR) line endings, so kubectl would read only one document: save it with LF "
            "line endings"
        )
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n\ufeff", "\n")  # concatenated files each have a byte-order mark


def _undecodable(data: bytes, error: UnicodeDecodeError) -> str:
    if error.encoding != "utf-8":
        return f"is truncated UTF-16: {_REMEDY}"
    line = data.count(b"\n", 0, error.start) + 1
    byte = data[error.start]
    meant = bytes([byte]).decode("cp1252", "ignore")
    shown = f" ({meant} in Windows-1252)" if meant.isprintable() and meant else ""
    return f"has the byte 0x{byte:02x}{shown} in line {line}, which is not valid UTF-8: {_REMEDY}"


def describe_lookalike(text: str) -> str:
    """Describe a character in `text` that only looks like an ASCII space, quote or dash, and its fix."""
    unseen = "".join(_UNSEEN.findall(text))
    for kind, wanted in ((unseen, "a plain space, or delete it"), (_QUOTES, "\" or '"), (_DASHES, "-")):
        lookalike = next((character for character in text if character in kind), None)
        if lookalike is not None:
            name = unicodedata.name(lookalike, "a control character").lower()
            return f"contains U+{ord(lookalike):04X} ({name}): replace it with {wanted}"
    return ""


def has_invisible(text: str) -> bool:
    """Whether the text has an invisible character, or one that looks like a plain space."""
    return any(character in _INVISIBLE for character in text)


def without_invisible(line: str) -> set[str]:
    """Return two variants of `line`: with its invisible characters replaced by spaces, and removed."""
    return {_UNSEEN.sub(" ", line), _UNSEEN.sub("", line)} - {line}


def hides_syntax(text: str, *, begins_line: bool) -> bool:
    """Whether unquoted YAML text has a look-alike space that hides a key, a list item or a comment."""
    return bool(_BEFORE_COMMENT.search(text) or (begins_line and _AS_SYNTAX.match(text)))


def is_misquoted(text: str) -> bool:
    """Whether an unquoted text is in typographic quotes, or starts or ends with an invisible character."""
    ends = text[:1] + text[-1:]
    return len(text) > 1 and (all(e in _QUOTES for e in ends) or any(e in _INVISIBLE for e in ends))


def mistyped_number(text: str) -> str:
    """Return the remedy for a number in a format that YAML does not accept; "" for any other text."""
    typed = "".join(_PLAIN_CHARACTERS.get(character, character) for character in text)
    if match := _COMMA.fullmatch(typed):
        sign, whole, rest, power = match.groups("")
        decimal = f"{sign}{whole}.{rest}{power}"
        if len(rest) == 3 and len(whole) <= 3 and whole.strip("0") and not power:
            return f"has a comma: write {decimal} or {sign}{whole}{rest}, whichever you mean"
        return f"has a decimal comma: write {decimal}"
    if _GROUPED.fullmatch(typed):
        return f"has thousands separators: write {re.sub(r'[^-+0-9]', '', typed)}"
    if typed != text and _NUMBER.fullmatch(typed):
        return f"{describe_lookalike(text)}, as in {typed}"
    return ""
