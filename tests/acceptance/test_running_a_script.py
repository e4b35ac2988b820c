"""`backupsync run SCRIPT.py` with real processes, and the commands that inspect its job."""

import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync_client.cli.app import app

SCRIPT = """
import sys, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(5):
    optimizer.zero_grad()
    model(torch.randn(4, 2)).square().mean().backward()
    optimizer.step()
print("arguments", sys.argv[1:])
torch.distributed.destroy_process_group()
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
    (tmp_path / "my_train.py").write_text(SCRIPT + "# edited\n")
    again = call("run", "--quiet", "my_train.py", "--help")
    assert mentions(again, "new run", "succeeded")
    assert capfd.readouterr().out == ""
    (trace,) = tmp_path.rglob("trace.jsonl")
    assert "ProgramChanged" not in trace.read_text(), "the new run has continued the earlier one's progress"
    assert "arguments ['--help']" in call("logs", "my-train", "--rank", "0", "--local")
