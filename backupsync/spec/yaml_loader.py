"""A strict YAML loader that agrees with `kubectl`, and rejects duplicate keys, typos, cycles and bombs."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, Final

import yaml

from backupsync.spec.text_encoding import (
    describe_lookalike,
    has_invisible,
    hides_syntax,
    is_misquoted,
    mistyped_number,
    without_invisible,
)
from backupsync.spec.yaml_limits import DATA_REMEDY, MAX_BYTES, TOO_DEEP, SizeCheck, YamlProblem

_BLANK = " \t"
_LINE_END = "\0\r\n\x85\u2028\u2029"
_KUBECTL_TYPES: Final = ((r"[yY]", "true"), (r"[nN]", "false"), (r"0[\d_]*[89][\d_]*|0o[0-7]+", "a number"))
"""Patterns of unquoted YAML values that are strings here but not for `kubectl`, each with what `kubectl`
reads instead."""
_SUSPECTS: Final = 50
"""How many lines with invisible characters are tested as the cause of a syntax error."""
_TAB: Final = r"found character '\t' that cannot start any token"
_INT: Final = "tag:yaml.org,2002:int"
_FLOAT: Final = "tag:yaml.org,2002:float"


class TabLoader(yaml.SafeLoader):
    """Accepts tabs where `kubectl` does: between tokens, and as indentation inside brackets."""

    def scan_to_next_token(self) -> None:
        """Skip blanks, line breaks and comments, but not a tab that would indent a block."""
        super().scan_to_next_token()
        while self.peek() == "\t" and (self.flow_level or not self.allow_simple_key):
            self.forward()
            super().scan_to_next_token()

    def scan_plain_spaces(self, indent: int, start_mark: Any) -> Any:
        """Return the whitespace between two words of an unquoted string."""
        length = self._blanks(0)
        blanks = self.prefix(length)
        if "\t" not in blanks:
            return super().scan_plain_spaces(indent, start_mark)
        self.forward(length)
        return super().scan_plain_spaces(indent, start_mark) if self.peek() in _LINE_END else [blanks]

    def scan_block_scalar_indicators(self, start_mark: Any) -> Any:
        """Read the indicators after `|` or `>`, and turn tabs before a comment into spaces."""
        begin = 0
        while self.peek(begin) in "+-0123456789":
            begin += 1
        end = self._blanks(begin)
        if "\t" in self.prefix(end):  # this copies the whole text
            at = self.pointer
            self.buffer = self.buffer[: at + begin] + " " * (end - begin) + self.buffer[at + end :]
        return super().scan_block_scalar_indicators(start_mark)

    def _blanks(self, begin: int) -> int:
        while self.peek(begin) in _BLANK:
            begin += 1
        return begin


def ambiguous_texts(root: yaml.Node) -> Iterator[str]:
    """Yield a warning for each value that is a string here, but not for `kubectl apply`."""
    for node in _nodes(root):
        if isinstance(node, yaml.ScalarNode) and node.style is None:
            for pattern, meaning in _KUBECTL_TYPES:
                if re.fullmatch(pattern, node.value):
                    yield f"{_line(node)}: `kubectl` reads {node.value} as {meaning}; quote it"


def find_mistake(node: yaml.Node) -> str:
    """Describe a likely typo in a scalar or a mapping; return "" if there is none."""
    if isinstance(node, yaml.ScalarNode):
        return _mistyped(node)
    if isinstance(node, yaml.MappingNode):
        return _decimal_comma(node) or _invisible_in_key(node) or _duplicate(node)
    return ""


def _mistyped(node: yaml.ScalarNode) -> str:
    """Describe an unquoted string with look-alike characters, such as `“data”` or `1e–3`; else return ""."""
    lookalike = describe_lookalike(node.value) if node.style is None else ""
    if not lookalike:
        return ""
    mark = node.start_mark
    position = mark.pointer or 0
    begins_line = not (mark.buffer or "")[position - mark.column : position].strip(" -")
    text = node.value
    mistyped = is_misquoted(text) or mistyped_number(text) or hides_syntax(text, begins_line=begins_line)
    return _describe_character(node, lookalike) if mistyped else ""


def _invisible_in_key(node: yaml.MappingNode) -> str:
    keys = (key for key, _ in node.value if isinstance(key, yaml.ScalarNode) and key.style is None)
    mistyped_keys = (key for key in keys if _is_mistyped_key(key.value))
    return next((_describe_character(key, describe_lookalike(key.value)) for key in mistyped_keys), "")


def _is_mistyped_key(key: str) -> bool:
    return has_invisible(key) or bool(without_invisible(key[:1])) or hides_syntax(key, begins_line=True)


def _describe_character(node: yaml.ScalarNode, lookalike: str) -> str:
    return (
        f"has {node.value!r} in {_line(node)}, which {lookalike}; if this is intended, quote the whole value"
    )


def _decimal_comma(node: yaml.MappingNode) -> str:
    """Describe a decimal comma in a mapping such as `{lr: 0,05}`; return "" if there is none."""
    for (name, value), (rest, nothing) in pairwise(node.value):
        if not all(isinstance(part, yaml.ScalarNode) for part in (name, value, rest, nothing)):
            continue
        written = f"{value.value},{rest.value}"
        touching = rest.start_mark.index == value.end_mark.index + 1
        if touching and not nothing.value and (remedy := mistyped_number(written)):
            return f"has {name.value}: {written} in {_line(rest)}, which {remedy}"
    return ""


def _duplicate(node: yaml.MappingNode) -> str:
    lines: dict[str, int] = {}
    for key, _ in node.value:
        if not isinstance(key, yaml.ScalarNode) or key.tag == "tag:yaml.org,2002:merge":
            continue
        line = key.start_mark.line + 1
        if key.value in lines:
            return f"has the key {key.value!r} twice, in lines {lines[key.value]} and {line}"
        lines[key.value] = line
    return ""


def _line(node: yaml.Node) -> str:
    return f"line {node.start_mark.line + 1}"


class _Loader(TabLoader):
    """Reads `1e-4` as a number and `1:30` as a string, as YAML 1.2 does and 1.1 does not."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._size = SizeCheck()

    def get_event(self) -> Any:
        event = super().get_event()  # type: ignore[no-untyped-call]
        self._size.add(event)
        return event


_Loader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag not in (_INT, _FLOAT)]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
_Loader.add_implicit_resolver(
    _FLOAT,
    re.compile(
        r"[-+]?(?:\d[\d_]*\.[\d_]*|\.\d[\d_]*)(?:[eE][-+]?\d+)?$|[-+]?\d[\d_]*[eE][-+]?\d+$"
        r"|[-+]?\.(?:inf|Inf|INF)$|\.(?:nan|NaN|NAN)$"
    ),
    list("-+0123456789."),
)
_Loader.add_implicit_resolver(
    _INT,
    re.compile(r"[-+]?(?:0b[01_]+|0[0-7_]+|0x[0-9a-fA-F_]+|0|[1-9][\d_]*)$"),
    list("-+0123456789"),
)


def load_yaml(text: str, source: str) -> Any:
    """Return the single document in `text` as plain data, or None if it is empty. Raises YamlProblem."""
    with _reading(text, source) as loader:
        node = loader.get_single_node()
        if node is None:
            return None
        _refuse_mistakes(node)
        return loader.construct_document(node)


def load_documents(text: str, source: str) -> list[Any]:
    """Return all non-empty YAML documents in `text`. Raises YamlProblem.

    The limits on length and on the number of nodes apply to their total. `source` is the name, such as a
    file's path, by which syntax errors refer to the text.
    """
    documents: list[Any] = []
    with _reading(text, source) as loader:
        while loader.check_node():
            node = loader.get_node()
            assert node is not None, "the YAML node has no content, although the parser announced one"
            _refuse_mistakes(node)
            documents.append(loader.construct_document(node))
    return [document for document in documents if document is not None]


def kubectl_warnings(text: str) -> list[str]:
    """Return warnings about values in valid YAML that `kubectl` would read differently."""
    return [remark for node in yaml.compose_all(text, _Loader) for remark in ambiguous_texts(node)]


@contextmanager
def _reading(text: str, source: str) -> Iterator[_Loader]:
    """Yield a loader for `text`, which syntax errors call `source`, and convert its errors to YamlProblem."""
    if len(text) > MAX_BYTES:
        raise YamlProblem(f"is longer than {MAX_BYTES:,} characters; {DATA_REMEDY}")
    try:
        loader = _Loader(text)
        loader.name = source
        yield loader
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        written = f"line {line} contains U+{ord(text[error.position]):04X} (a control character): delete it"
        raise YamlProblem(f"is malformed: {written}") from error
    except yaml.YAMLError as error:
        cause = _invisible_cause(text) or f"{error}{_hint(error, text)}"
        raise YamlProblem(f"is malformed: {cause}") from error
    except RecursionError as error:
        raise YamlProblem(TOO_DEEP) from error
    except ValueError as error:  # such as the date 2024-99-99
        raise YamlProblem(f"contains a value that cannot be read: {error}") from error


def _hint(error: yaml.YAMLError, text: str) -> str:
    """Return a line to append to a syntax error, about its likely cause; "" if none is known."""
    if text.lstrip().startswith("```"):
        return "\nremove the lines with ```: they are Markdown, not YAML"
    if _TAB in str(error):
        return "\nindent with spaces: YAML does not allow tabs"
    marks = (getattr(error, name, None) for name in ("problem_mark", "context_mark"))
    places = [mark.line for mark in marks if mark is not None]
    lines = text.split("\n")
    for line in places:
        if lookalike := describe_lookalike("".join(lines[line : line + 1])):
            return f"\nline {line + 1} {lookalike}"
    return ""


def _invisible_cause(text: str) -> str:
    """Name the line whose invisible character breaks the syntax; "" if there is none.

    The parser notices such a character only in a later line. It is the cause if the error changes without it.
    """
    error = _syntax_error(text)
    lines = text.split("\n")
    if error is None:
        return ""
    suspects = [number for number, line in enumerate(lines[: error[0] + 1]) if without_invisible(line)]
    for number in suspects[-_SUSPECTS:]:
        texts = (
            "\n".join([*lines[:number], line, *lines[number + 1 :]])
            for line in without_invisible(lines[number])
        )
        if any(_syntax_error(other) != error for other in texts):
            return f"line {number + 1} {describe_lookalike(lines[number])}"
    return ""


def _syntax_error(text: str) -> tuple[int, str | None] | None:
    """Return the line (from 0) and the message of the first YAML syntax error; None if there is none."""
    try:
        for _ in yaml.parse(text, _Loader):
            pass
    except yaml.MarkedYAMLError as error:
        return text.count("\n", 0, error.problem_mark.index if error.problem_mark else 0), error.problem
    return None


def _refuse_mistakes(root: yaml.Node) -> None:
    for node in _nodes(root):
        if mistake := find_mistake(node):
            raise YamlProblem(mistake)


def _nodes(root: yaml.Node) -> Iterator[yaml.Node]:
    yield root
    if not isinstance(root, yaml.ScalarNode):
        for item in root.value:
            for part in item if isinstance(item, tuple) else (item,):
                yield from _nodes(part)
