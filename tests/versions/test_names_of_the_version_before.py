"""Every module, class, function and constant of 04bab85 is still imported under its name."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

OFFERED = [line.split() for line in (Path(__file__).parent / "data" / "names-1.txt").read_text().splitlines()]


@pytest.mark.parametrize("package", sorted({module.partition(".")[0] for module, *_ in OFFERED}))
def test_each_is_found(package):
    for module, *names in OFFERED:
        if module.partition(".")[0] == package:
            found = import_module(module)
            missing = {name for name in names if not hasattr(found, name)}
            assert not missing, module


def test_a_class_that_is_called_otherwise_today_is_the_same_class():
    from backupsync_aggregator.network.intake import Intake
    from backupsync_operator.metrics import Metrics

    assert Metrics is import_module("backupsync_operator.metrics").OperatorMetrics
    assert Intake is import_module("backupsync_aggregator.intake").Intake
    with pytest.raises(ImportError, match="Nothing"):
        from backupsync_operator.metrics import Nothing  # noqa: F401


def test_a_module_of_the_client_is_one_module_under_both_names():
    import backupsync.cluster.errors
    from backupsync import simulate

    assert backupsync.cluster.errors is import_module("backupsync_client.cluster.errors")
    assert simulate.__spec__.name == "backupsync_client.simulate"
    with pytest.raises(ModuleNotFoundError, match=r"backupsync\.local\.nothing"):
        import_module("backupsync.local.nothing")


def test_the_command_line_runs_as_the_module_that_it_was():
    command = [sys.executable, "-m", "backupsync.cli", "--help"]
    assert "submit" in subprocess.run(command, capture_output=True, text=True, check=True).stdout
