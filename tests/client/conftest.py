"""Builds the command line's parser once, which typer's test runner would do for every command."""

from functools import cache

import pytest
import typer.main
import typer.testing

_parser_of = cache(typer.main.get_command)


@pytest.fixture(autouse=True)
def _one_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(typer.testing, "_get_command", _parser_of)
