"""`backupsync run SCRIPT.py` with real processes, and the commands that inspect its job."""

import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync_client.cli.app import app

SCRIPT = """
import sys, torch, backupsync
model = backupsync.prepare(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(5):
    optimizer.zero_grad()
    backupsync.backward(lambda: model(torch.randn(4, 2)).square().mean())
    optimizer.step()
print("arguments", sys.argv[1:])
"""


def call(*arguments):
    result = CliRunner().invoke(app, list(arguments))
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.integration
def test_a_script_gets_its_arguments_and_can_be_run_again(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my_train.py").write_text(SCRIPT)
    summary = call("run", "--workers", "1", "my_train.py", "--workers", "9")
    assert capfd.readouterr().out == "arguments ['--workers', '9']\n"
    assert "my-train  Succeeded  after 5 iterations" in summary
    assert "of an iteration, counted as computing" in summary and "examples/s" not in summary
    (tmp_path / "my_train.py").write_text(SCRIPT + "# edited\n")
    again = call("run", "--quiet", "my_train.py", "--help")
    assert mentions(again, "new run", "succeeded")
    assert capfd.readouterr().out == ""
    (trace,) = tmp_path.rglob("trace.jsonl")
    assert "ProgramChanged" not in trace.read_text(), "the new run has continued the earlier one's progress"
    assert call("logs", "my-train", "--chief", "--local") == "arguments ['--help']\n"
    assert "chief  step p50" in call("status", "my-train", "--local")
