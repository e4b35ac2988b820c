"""Without the `local` extra, the CLI prints what to install instead of a traceback."""

import sys

import pytest

from backupsync_client import cli


@pytest.fixture
def without(monkeypatch):
    """Make a module, and everything of the command line, as if never imported."""
    monkeypatch.setattr(sys, "argv", ["backupsync", "validate"])

    def forget(module: str) -> None:
        for name in [name for name in sys.modules if name.startswith("backupsync_client.cli.")]:
            monkeypatch.delitem(sys.modules, name)
        monkeypatch.setitem(sys.modules, module, None)

    return forget


@pytest.mark.parametrize("module", ["typer", "rich.console"])
def test_a_missing_extra_is_named_with_its_remedy(without, capsys, module):
    without(module)
    with pytest.raises(SystemExit) as ended:
        cli.main()
    assert ended.value.code == 78
    message = capsys.readouterr().err
    assert module in message
    assert "pip install '.[local]'" in message


def test_a_missing_module_of_the_package_itself_shows_a_traceback(without):
    without("backupsync_client.cli.app")
    with pytest.raises(ModuleNotFoundError):
        cli.main()
