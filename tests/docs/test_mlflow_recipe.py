"""The MLflow recipe of the docs, against the real MLflow where it is installed."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.integration

PAGE = Path(__file__).parents[2] / "docs" / "advanced" / "track-experiments.md"
NAMES = ["acc@1", "acc_at_1", "mAP@[.5:.95]", "F1 (%)", "F1 [%]", "a//b/", "größe"]


@pytest.mark.filterwarnings("ignore")
def test_every_name_gets_a_metric_of_its_own(tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.chdir(tmp_path)
    (recipe,) = (
        code for code in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.S) if "mlflow" in code
    )
    series = {f"evaluation/{name}": [(1, float(value))] for value, name in enumerate(NAMES)}

    exec(recipe, {"report": SimpleNamespace(name="job", series=lambda: series)})

    metrics = mlflow.last_active_run().data.metrics
    assert sorted(metrics.values()) == list(range(len(NAMES)))
    assert metrics["evaluation/acc_at_1"] == 0
