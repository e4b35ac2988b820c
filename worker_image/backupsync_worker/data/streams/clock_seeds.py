"""Tells whether the program reduces the clock to a small number, which may then seed its stream.

Such a seed looks like one that a person has chosen, so only the code can tell them apart.
"""

import ast
import functools
import re
import sys
from pathlib import Path
from typing import Final

from backupsync_worker.tensors.references import attributes_of, is_library

_CLOCK_CALL: Final = re.compile(r"\b((time|monotonic|perf_counter)(_ns)?|now|utcnow|getpid)\(")
_WIDE_BITS: Final = 27
"""A remainder of this many bits or more is below 10,000 less than once in 10,000 times."""


def program_reduces_clock() -> bool:
    """Whether one of the program's modules has an expression such as `int(time.time()) % 1000`."""
    namespaces = map(attributes_of, list(sys.modules.values()))
    files = (namespace["__file__"] for namespace in namespaces if not is_library(namespace))
    return any(map(_file_reduces_clock, files))


@functools.cache
def _file_reduces_clock(file: str) -> bool:
    try:
        source = Path(file).read_text(encoding="utf-8")
        return bool(_CLOCK_CALL.search(source)) and any(map(_reduces_clock, ast.walk(ast.parse(source))))
    except (OSError, SyntaxError, ValueError, RecursionError):  # such as a compiled module
        return False


def _reduces_clock(node: ast.AST) -> bool:
    match node:
        case ast.BinOp(left, ast.Mod() | ast.BitAnd(), right):
            return _reads_clock(left) and not any(map(_is_wide, ast.walk(right)))
        case ast.Attribute(value, "second" | "minute"):
            return _reads_clock(value)
    return False


def _reads_clock(expression: ast.expr) -> bool:
    is_duration = any(isinstance(node, ast.Sub) for node in ast.walk(expression))
    return not is_duration and _CLOCK_CALL.search(ast.unparse(expression)) is not None


def _is_wide(node: ast.AST) -> bool:
    match node:
        case ast.BinOp(ast.Constant(int(base)), ast.Pow(), ast.Constant(int(exponent))):
            return (base.bit_length() - 1) * exponent >= _WIDE_BITS
        case ast.BinOp(_, ast.LShift(), ast.Constant(int(bits))):
            return bits >= _WIDE_BITS
        case ast.Constant(int(number)):
            return number.bit_length() > _WIDE_BITS
    return False
