"""The names that users choose are printed as they are, without emoji, markup or control characters."""

import io
import json
import re
import shlex
import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest
from message_facts import mentions
from rich.table import Table
from rich.text import Text

import backupsync_client
from backupsync.runtime.logs import printable
from backupsync_client.console import LiteralConsole
from backupsync_client.display import PlainDisplay
from backupsync_client.formatting import metrics_text

from .command_line import call

STORED = Path(__file__).parents[2] / "versions/data"
NAME = ":b:[red]\x1b[2J\nx"
SHOWN = r":b:[red]\x1b[2J\nx"


@pytest.fixture
def state(tmp_path):
    """A state directory with the job `rollback`, which has evaluated a metric called NAME."""
    shutil.copytree(STORED / "f588b6e8/local/jobs", tmp_path / "jobs")
    folder = tmp_path / "jobs/rollback"
    status = json.loads((folder / "status.json").read_text())
    status["progress"]["evaluation"] = {NAME: 0.5}
    (folder / "status.json").write_text(json.dumps(status))
    (folder / "report.json").unlink()
    (folder / "trace.jsonl").unlink()
    return tmp_path


@pytest.mark.parametrize("command", ["validate", "plot", "simulate --profile", "list --kubeconfig"])
@pytest.mark.parametrize(
    ("name", "shown"),
    [("a:b:c :smile:.yaml", "a:b:c :smile:.yaml"), ("[red]a\\[b]\x1b[2J", r"[red]a\[b]\x1b[2J")],
    ids=["emoji", "markup and escape"],
)
def test_an_error_names_the_file_as_it_was_typed(command, name, shown):
    result = call(f"{command} {shlex.quote(name)}")
    assert result.exit_code == 2
    assert shown in result.stderr
    assert "\x1b" not in result.stderr


def test_a_usage_error_repeats_the_argument_as_it_was_typed():
    result = call("validate a.yaml ':smile:\x1b[2J'")
    assert ":smile:" in result.stderr
    assert "\x1b[2J" not in result.stderr


@pytest.mark.parametrize("command", ["status rollback --local", "compare rollback rollback"])
def test_a_metric_keeps_its_name(state, command):
    result = call(f"{command} --state-dir {state}")
    assert SHOWN in result.stdout, result.output


def test_the_progress_line_stays_one_line():
    assert metrics_text({NAME: 1.0}) == f"{SHOWN} 1"


def test_an_event_keeps_only_its_line_breaks():
    stream = io.StringIO()
    PlainDisplay(stream).add_event("a\x1b[2J\n  b\r", warning=True)
    assert stream.getvalue() == "a\\x1b[2J\n  b\\r\n"


def test_the_cells_of_a_table_are_printed_literally():
    table = Table.grid(padding=1, expand=True)
    table.add_row(":b:[red]\x1b[2J", Text("\x9b2J", "bold"))
    console = LiteralConsole(file=io.StringIO(), width=80)
    console.print(table)
    assert console.file.getvalue().split() == [r":b:[red]\x1b[2J", r"\x9b2J"]


def test_spaces_and_joiners_of_other_scripts_are_no_control_characters():
    name = "损失\u3000a\u00a0b\u200cc\td"
    assert printable(name) == name


def test_no_module_of_the_client_makes_a_console_of_its_own():
    modules = Path(backupsync_client.__file__).parent.rglob("*.py")
    assert [module.name for module in modules if re.search(r"\bConsole\(", module.read_text())] == []


def test_a_plot_is_well_formed_and_warns_once_of_characters_that_its_font_lacks(tmp_path):
    report = json.loads((STORED / "report-1.json").read_text())
    point = {"wall_seconds": 1.0, "iteration": 1, "examples": 1, "metrics": {"损失\x1b[2J": 1.0}}
    (tmp_path / "r.json").write_text(json.dumps(report | {"name": "$\\x$\x1b", "evaluations": [point]}))
    result = call(f"plot {tmp_path}/r.json -o {tmp_path}/plot.svg")
    assert result.exit_code == 0, result.output
    assert ElementTree.parse(tmp_path / "plot.svg").getroot().tag.endswith("svg")
    assert mentions(result.stderr, "损失", "font.family")
    assert result.stderr.count("warning") == 1
