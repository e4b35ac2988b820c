"""Learnt logits in which what is forbidden is -inf."""

import pytest
import torch

from backupsync.spec import JobSpec, ManifestError


@pytest.fixture
def worker(toys):
    return toys.seen(torch.nn.ParameterDict({"logits": torch.tensor([0.0, 1.0, -torch.inf])}))


def test_their_average_keeps_the_mask(toys, worker):
    state = worker.state(toys.spec(emaDecay=0.5))
    worker.module["logits"].softmax(0)[0].backward()
    state.apply([worker.gradient(4)], 0)
    first, _, masked = toys.values(state.schema, state.evaluation_section())["logits"].tolist()
    assert -0.1 < first < 0
    assert masked == -torch.inf


@pytest.mark.parametrize("aggregation", [{"localSteps": 2}, {"wire": {"compression": "Int8"}}])
def test_where_differences_travel_they_are_refused_by_name(toys, worker, aggregation):
    spec = toys.spec().model_dump(mode="json", by_alias=True) | {"aggregation": {"workers": 1} | aggregation}
    with pytest.raises(ManifestError, match=r"parameter logits.*holds an infinity.*mask with -1e9"):
        worker.state(JobSpec.model_validate(spec))
