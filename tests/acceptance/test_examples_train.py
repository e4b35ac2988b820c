"""The committed examples: each is trained until its loss is below a bound, and its model comes back."""

import importlib.util
import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest
import torch
import yaml
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file
from typer.testing import CliRunner

from backupsync.spec import parse_manifest_file
from backupsync_client.cli.app import app

EXAMPLES = Path(__file__).parents[2] / "examples"
ENDS = {"iterations", "examples", "epochs"}
ABOUT_DATA = {"DataDiffers", "SameMiniBatches", "DataSetUnseen", "DataEndedEarly"}


class Trained(NamedTuple):
    """An example that ran to its end."""

    job: ThreadedJob
    entrypoint: str
    args: dict[str, Any]

    @property
    def program(self) -> Any:
        """The program of the manifest's entrypoint."""
        module, _, kind = self.entrypoint.partition(":")
        return getattr(load(EXAMPLES / f"{module}.py"), kind)(**self.args)

    def model(self, file: str = "model.safetensors") -> torch.nn.Module:
        """The program's own model with the trained tensors in it."""
        model = self.program.model()
        model.load_state_dict(load_file(self.job.directory / "out" / file))
        return model.eval()

    def loss(self) -> float:
        """Mean training loss of the last ten updates."""
        last = [update.loss for update in self.job.updates()[-10:]]
        return sum(last) / len(last)


@pytest.fixture(scope="module")
def train(module_jobs: Callable[[str], ThreadedJob]) -> Callable[..., Trained]:
    """Run examples/NAME.yaml with N = 2, b = 1 and a few changes that make it shorter."""
    done: dict[str, Trained] = {}

    def run(name: str, dtype: str = "float32", **changes: Any) -> Trained:
        key = f"{name}-{dtype}"
        if key not in done:
            done[key] = run_example(module_jobs(key.replace("_", "-")), name, dtype, **changes)
        return done[key]

    return run


def run_example(
    job: ThreadedJob,
    name: str,
    dtype: str,
    workers: int = 2,
    backups: int = 1,
    args: dict[str, Any] | None = None,
    **training: Any,
) -> Trained:
    document = parse_manifest_file((EXAMPLES / f"{name}.yaml").read_text()).document
    spec = document["spec"]
    document["metadata"]["name"] = job.name
    spec["aggregation"].update(workers=workers, backupWorkers=backups)
    spec["aggregation"].setdefault("wire", {})["dtype"] = dtype
    if ENDS & training.keys():
        spec["training"] = {key: value for key, value in spec["training"].items() if key not in ENDS}
    spec["training"] |= {"threads": 1, **training}
    spec["program"]["args"] = spec["program"].get("args", {}) | (args or {})
    spec["checkpoint"]["path"] = str(job.directory / "out")
    job.manifest.write_text(yaml.safe_dump(document))
    program = re.sub("_(across|sharded|balanced)$", "", name) + ".py"
    (job.directory / program).symlink_to(EXAMPLES / program)
    result = CliRunner().invoke(app, ["run", str(job.manifest), "--state-dir", str(job.state)])
    assert result.exit_code == 0, f"{result.output}\n{job.explain()}"
    assert not ABOUT_DATA & {remark["reason"] for remark in job.report["remarks"]}
    return Trained(job, spec["program"].get("entrypoint", ""), spec["program"]["args"])


def load(path: Path) -> ModuleType:
    name = f"example_{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def digits(train: Callable[..., Trained]) -> Trained:
    return train("digits", iterations=300)


@pytest.fixture(scope="module")
def cnn(train: Callable[..., Trained]) -> Trained:
    return train("cnn", epochs=6, args={"data": "digits"})


@pytest.fixture(scope="module")
def charlm(train: Callable[..., Trained]) -> Trained:
    return train("charlm", examples=2560)


def test_digits_learns_and_its_model_reaches_the_accuracy_of_the_report(digits: Trained) -> None:
    assert digits.loss() < 0.15
    reported = digits.job.report["final"]
    assert reported["accuracy"] > 0.93
    again = digits.program.evaluate(digits.model("model-ema.safetensors"))
    assert again["accuracy"] == pytest.approx(reported["accuracy"], abs=1e-6)
    assert digits.program.evaluate(digits.model())["accuracy"] > 0.93


def test_bfloat16_on_the_wire_reaches_about_the_same_loss(
    digits: Trained, train: Callable[..., Trained]
) -> None:
    half = train("digits", "bfloat16", iterations=300)
    assert half.loss() == pytest.approx(digits.loss(), abs=0.08)
    assert half.job.report["final"]["accuracy"] == pytest.approx(
        digits.job.report["final"]["accuracy"], abs=0.03
    )


def test_cnn_learns_and_its_running_statistics_are_saved(cnn: Trained) -> None:
    assert cnn.loss() < 0.7
    model = cnn.model()
    norm = model[1]
    assert isinstance(norm, torch.nn.BatchNorm2d)
    assert norm.num_batches_tracked == len(cnn.job.updates())
    assert not torch.equal(norm.running_mean, torch.zeros(8))
    reported = cnn.job.report["final"]["accuracy"]
    assert reported > 0.7
    assert cnn.program.evaluate(model)["accuracy"] == pytest.approx(reported, abs=1e-3)
    norm.reset_running_stats()
    assert cnn.program.evaluate(model)["accuracy"] < reported


@pytest.mark.integration
def test_charlm_learns_and_its_head_stays_tied_to_its_embedding(charlm: Trained) -> None:
    first = charlm.job.updates()[0].loss
    assert first > 4.0
    assert charlm.loss() < 3.4
    tensors = load_file(charlm.job.directory / "out" / "model.safetensors")
    assert torch.equal(tensors["head.weight"], tensors["embedding.weight"])
    model = charlm.model("model-ema.safetensors")
    assert model.head.weight is model.embedding.weight
    with torch.no_grad():
        loss = charlm.program.evaluate(model)["test_loss"]
    assert loss == pytest.approx(charlm.job.report["final"]["test_loss"], abs=1e-3)


def test_the_custom_loop_learns(train: Callable[..., Trained]) -> None:
    own = train("own_loop", iterations=150)
    assert own.loss() < 0.65
    weights = load_file(own.job.directory / "out" / "model.safetensors")
    model = torch.nn.Sequential(torch.nn.Linear(10, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
    model.load_state_dict(weights)
    x, y = load(EXAMPLES / "own_loop.py").load().tensors
    with torch.no_grad():
        assert (model(x) - y).square().mean().item() < 0.65


def test_inception_learns(train: Callable[..., Trained]) -> None:
    assert train("inception", iterations=120).job.report["final"]["accuracy"] > 0.9


def test_pixelcnn_gains_two_bits_per_pixel(train: Callable[..., Trained]) -> None:
    assert train("pixelcnn", iterations=150).job.report["final"]["bits_per_dimension"] < 2.3


def test_a_policy_learns_to_hold_the_pole(train: Callable[..., Trained]) -> None:
    pytest.importorskip("gymnasium", reason="the extra `models` is not installed")
    assert train("ppo", iterations=80).job.report["final"]["episode_steps"] > 50  # about 20 by chance


@pytest.mark.parity
def test_public_weights_of_gpt2_are_fine_tuned(train: Callable[..., Trained]) -> None:
    hub = pytest.importorskip("huggingface_hub", reason="the extra `models` is not installed")
    model = "distilbert/distilgpt2"
    try:
        hub.hf_hub_download(model, "config.json")
    except OSError as error:
        pytest.skip(f"Hugging Face cannot be reached: {error}")
    options = {"iterations": 10, "batchSize": 4, "accumulate": 2, "warmup": None}
    tuned = train("gpt2", workers=1, backups=0, args={"name": model, "length": 48}, **options)
    assert tuned.job.report["final"]["test_loss"] < 4.1


@pytest.mark.parity
def test_inception_v3_trains_on_the_sizes_of_the_paper(train: Callable[..., Trained]) -> None:
    pytest.importorskip("torchvision", reason="the extra `models` is not installed")
    # So few images need a small learning rate.
    optimizer = {"name": "RMSprop", "lr": 0.001, "alpha": 0.9, "momentum": 0.9, "eps": 1.0}
    options = {"iterations": 4, "batchSize": 2, "optimizer": optimizer, "loader": {"workers": 0}}
    whole = train("inception_v3", workers=1, backups=0, args={"classes": 2}, **options)
    assert len(whole.job.updates()) == 4
    assert whole.loss() < 3.0


def test_the_language_model_learns_in_ten_exchanges(train: Callable[..., Trained]) -> None:
    report = train("charlm_across", backups=0, examples=2560).job.report
    assert report["iterations"] == 10
    assert report["final"]["test_loss"] < 2.8


def test_digits_with_balanced_batches(train: Callable[..., Trained]) -> None:
    assert train("digits_balanced", backups=0, iterations=200).job.report["final"]["accuracy"] > 0.9


def test_digits_with_shards(train: Callable[..., Trained]) -> None:
    assert train("digits_sharded", backups=0, iterations=200).job.report["final"]["accuracy"] > 0.9


def test_a_ddp_script_learns(
    module_jobs: Callable[[str], ThreadedJob], monkeypatch: pytest.MonkeyPatch
) -> None:
    job = module_jobs("ddp-digits")
    monkeypatch.chdir(job.directory)
    manifest = EXAMPLES / "ddp_digits.yaml"
    result = CliRunner().invoke(app, ["run", str(manifest), "--workers", "1", "--state-dir", str(job.state)])
    assert result.exit_code == 0, f"{result.output}\n{job.explain()}"
    log = job.home.worker_log(0, 1, 0).read_text()
    assert float(re.findall(r"saved out/model.pt with accuracy (\S+)", log)[0]) > 0.93
    assert job.updates()


def test_every_example_has_a_test() -> None:
    source = Path(__file__).read_text()
    run_elsewhere = {"slow-pod", "finetune"}  # by e2e/test_tutorial.py and parity/test_finetune_example.py
    manifests = {path.stem for path in EXAMPLES.glob("*.yaml")} - run_elsewhere
    assert manifests == set(re.findall(r'train\(\s*"(\w+)"', source) + re.findall(r'"(\w+)\.yaml"', source))
