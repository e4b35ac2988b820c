"""Every stored checkpoint can be fetched as a model by its iteration."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from backupsync.checkpoints.layout import ABANDONED, CheckpointKey
from backupsync.checkpoints.state_dict_keys import current_name
from backupsync_aggregator.checkpoints.warm_start import read_source
from backupsync_client.cluster.download import ModelRequest, fetch_stored

DATA = Path(__file__).parent / "data"
CHECKPOINTS = sorted(str(document.parent.relative_to(DATA)) for document in DATA.rglob("checkpoint.json"))


@pytest.mark.parametrize("name", CHECKPOINTS)
def test_the_model_has_the_weights_that_the_aggregator_reads(name, tmp_path):
    checkpoint = shutil.copytree(DATA / name, tmp_path / "job" / Path(name).name)
    iteration = CheckpointKey.of(checkpoint.name.removeprefix(ABANDONED)).iteration

    (file,) = fetch_stored(str(checkpoint.parent), "newest", ModelRequest(tmp_path, iteration=iteration))

    model = {current_name(key): tensor for key, tensor in load_file(file).items()}
    expected = read_source(checkpoint, None).tensors
    assert expected
    for key, tensor in expected.items():
        assert torch.equal(model[key], tensor.to(model[key].dtype)), key
