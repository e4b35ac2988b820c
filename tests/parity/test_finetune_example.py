"""examples/finetune.py trains a model, and `from_pretrained` loads the result. Nothing is downloaded."""

import runpy
import shutil
from importlib.util import find_spec
from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch
import yaml
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.skipif(find_spec("transformers") is None, reason="the extra `transformers` is not installed"),
]

EXAMPLE = Path(__file__).parents[2] / "examples" / "finetune.py"


@pytest.fixture
def pretrained(tmp_path: Path) -> str:
    """The folder of a tiny GPT-2, whose head is tied to its embedding, and of a tokenizer for words."""
    import tokenizers
    import transformers  # here, because it takes seconds, which collecting the tests should not

    folder = tmp_path / "pretrained"
    vocabulary = {word: index for index, word in enumerate(sorted(set(topics["assert"].split())))}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="the"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder)
    config = transformers.GPT2Config(
        vocab_size=len(vocabulary),
        n_positions=64,
        n_embd=16,
        n_layer=1,
        n_head=2,
        bos_token_id=0,
        eos_token_id=0,
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return str(folder)


def train(job: ThreadedJob, pretrained: str) -> Path:
    """Run the example's manifest on this model, and return the file with the trained weights."""
    manifest = yaml.safe_load(EXAMPLE.with_suffix(".yaml").read_text(encoding="utf-8"))
    manifest["metadata"]["name"] = job.name
    manifest["spec"]["program"]["args"]["pretrained"] = pretrained
    manifest["spec"]["checkpoint"]["path"] = str(job.directory / "out")
    job.manifest.write_text(yaml.safe_dump(manifest), encoding="utf-8")
    shutil.copy(EXAMPLE, job.directory)
    assert job.run() == 0, job.explain()
    return job.directory / "out" / "model.safetensors"


def test_from_pretrained_loads_the_trained_model_with_its_tied_weights(job, pretrained, monkeypatch, capsys):
    from transformers import AutoModelForCausalLM

    weights = train(job, pretrained)
    folder = str(job.directory / "my-model")
    monkeypatch.setattr("sys.argv", [EXAMPLE.name, str(weights), folder, "--pretrained", pretrained])

    example = runpy.run_path(str(EXAMPLE), run_name="__main__")

    model, loading = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(loading.values()), "weights are missing, unexpected or of another shape"
    assert model.lm_head.weight is model.transformer.wte.weight
    torch.testing.assert_close(model.state_dict(), load_file(weights), rtol=0, atol=0)
    before = AutoModelForCausalLM.from_pretrained(pretrained).state_dict()
    assert not [name for name, tensor in model.state_dict().items() if tensor.equal(before[name])]
    # This also reads the tokenizer from the new folder.
    test_loss = example["FineTune"](folder).evaluate(model)["test_loss"]
    assert test_loss == pytest.approx(job.report["final"]["test_loss"], rel=1e-5)
    assert f"{folder}: test_loss {test_loss:.3f}, tied weights: True" in capsys.readouterr().out
