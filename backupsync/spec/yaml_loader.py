"""A strict YAML loader that agrees with `kubectl`, and rejects duplicate keys, typos, cycles and bombs."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import yaml

from backupsync.runtime.bounded_reading import NotTextError
from backupsync.runtime.formatting import describe_character
from backupsync.spec.yaml_limits import DATA_REMEDY, MAX_BYTES, TOO_DEEP, SizeCheck, YamlProblem

_KUBECTL_TYPES: Final = ((r"[yY]", "true"), (r"[nN]", "false"), (r"0[\d_]*[89][\d_]*|0o[0-7]+", "a number"))
"""Unquoted values that are strings here, each with what `kubectl` reads instead."""
_UNUSUAL_SPACE: Final = r"(?:[^\S\x00-\x7f]|[\u200b\ufeff])"
_OPENING_QUOTE: Final = r"^[\u2018\u201c\u201e](?=.*[\u2019\u201c\u201d]$)"
_MEANT_AS_SYNTAX: Final = re.compile(rf"(?<![^:-]){_UNUSUAL_SPACE}|{_UNUSUAL_SPACE}(?=#|$)|{_OPENING_QUOTE}")
"""Finds a word processor's space or quote, which YAML would silently make part of an unquoted value."""
_INT: Final = "tag:yaml.org,2002:int"
_FLOAT: Final = "tag:yaml.org,2002:float"


def _construct(loader: yaml.SafeLoader, root: yaml.Node) -> Any:
    for node in _nodes(root):
        if isinstance(node, yaml.MappingNode):
            _refuse_duplicate_keys(node)
        elif _is_unquoted(node) and (found := _MEANT_AS_SYNTAX.search(node.value)):
            raise YamlProblem(
                f"{_line(node)} has {describe_character(found[0])}: retype it, or quote {node.value!r} if "
                "the character belongs to the value"
            )
    return loader.construct_document(root)


def _refuse_duplicate_keys(node: yaml.MappingNode) -> None:
    lines: dict[str, int] = {}
    for key, _ in node.value:
        if not isinstance(key, yaml.ScalarNode) or key.tag == "tag:yaml.org,2002:merge":
            continue
        line = key.start_mark.line + 1
        if key.value in lines:
            raise YamlProblem(f"has the key {key.value!r} twice, in lines {lines[key.value]} and {line}")
        lines[key.value] = line


def _is_unquoted(node: yaml.Node) -> bool:
    return isinstance(node, yaml.ScalarNode) and node.style is None


def _line(node: yaml.Node) -> str:
    return f"line {node.start_mark.line + 1}"


class _Loader(yaml.SafeLoader):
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


def decode_yaml(data: bytes) -> str:
    """Return the text of a YAML file, which is UTF-8 or UTF-16. Raises OSError."""
    try:
        encoding = yaml.reader.Reader(data).encoding
    except yaml.reader.ReaderError as error:
        raise NotTextError(error.reason, error.position) from error
    return data.decode(str(encoding)).removeprefix("\ufeff")


def load_yaml(text: str, source: str) -> Any:
    """Return the single document in `text` as plain data, or None if it is empty. Raises YamlProblem."""
    with _reading(text, source) as loader:
        node = loader.get_single_node()
        return None if node is None else _construct(loader, node)


def load_documents(text: str, source: str) -> list[Any]:
    """Return all non-empty documents in `text`, whose total must be within the limits. Raises YamlProblem."""
    documents: list[Any] = []
    with _reading(text, source) as loader:
        while loader.check_node():
            node = loader.get_node()
            assert node is not None, "the YAML node has no content, although the parser announced one"
            documents.append(_construct(loader, node))
    return [document for document in documents if document is not None]


def kubectl_warnings(text: str) -> Iterator[str]:
    """Yield a warning for each value in valid YAML that is a string here, but not for `kubectl apply`."""
    for root in yaml.compose_all(text, _Loader):
        for node in filter(_is_unquoted, _nodes(root)):
            for pattern, meaning in _KUBECTL_TYPES:
                if re.fullmatch(pattern, node.value):
                    yield f"{_line(node)}: `kubectl` reads {node.value} as {meaning}; quote it"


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
        raise YamlProblem(f"is malformed: {error}{_hint(error, text)}") from error
    except RecursionError as error:
        raise YamlProblem(TOO_DEEP) from error
    except ValueError as error:  # such as the date 2024-99-99
        raise YamlProblem(f"contains a value that cannot be read: {error}") from error


def _hint(error: yaml.YAMLError, text: str) -> str:
    """Return a line to append to a syntax error, about its likely cause; "" if none is known."""
    if text.lstrip().startswith("```"):
        return "\nremove the lines with ```: they are Markdown, not YAML"
    if r"character '\t'" in str(error):
        return "\nuse spaces: this YAML parser does not allow tabs"
    for number, line in enumerate(text.split("\n"), 1):
        if found := re.search(_UNUSUAL_SPACE, line.partition("#")[0]):
            return f"\nline {number} has {describe_character(found[0])}: replace it with a plain space"
    return ""


def _nodes(root: yaml.Node) -> Iterator[yaml.Node]:
    yield root
    if not isinstance(root, yaml.ScalarNode):
        for item in root.value:
            for part in item if isinstance(item, tuple) else (item,):
                yield from _nodes(part)
