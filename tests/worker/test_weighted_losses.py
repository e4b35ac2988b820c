"""A weighted loss has the same mean however the mini-batch is split."""

import numpy as np
import pytest
import torch
from torch import nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import UNSET
from backupsync_worker.training.loss_weights import WeightValidator

from .line_training import TRAINING, finish

LENGTHS = [30, 1, 1, 2, 0, 7, 0, 0]
"""Labelled words of each sentence; some mini-batches of one sentence have none."""


def sentences():
    generator = torch.Generator().manual_seed(0)
    labels = [torch.tensor([row % 3] * length + [-100] * (30 - length)) for row, length in enumerate(LENGTHS)]
    return [(torch.randn(30, 4, generator=generator), label) for label in labels]


def words(model, weighted=True):
    """A loop over padded sentences, whose loss is the mean over the words with a label."""

    def body(session):
        session.attach(model, sentences())
        for _ in session:
            features, labels = session.batch()
            loss = nn.functional.cross_entropy(model(features).flatten(0, 1), labels.flatten())
            session.push(loss, (labels != -100).sum() if weighted else None)

    return body


def one_gradient(aggregator, start, accumulate, **how):
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    training = TRAINING | {"batchSize": 8, "accumulate": accumulate}
    worker = start({"training": training}, model=model, body=words(model, **how))
    aggregator.welcome()
    commit, data = aggregator.one_iteration(0, 0)
    finish(aggregator, worker)
    return commit, np.frombuffer(data, dtype=np.float32)


def test_accumulation_is_the_mean_over_all_words(aggregator, start):
    whole, expected = one_gradient(aggregator, start, 1)
    assert (whole.weight, whole.examples) == (41.0, 8)
    for parts in (2, 8):
        commit, found = one_gradient(aggregator, start, parts)
        np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-7)
        assert (commit.weight, commit.examples, commit.finite) == (41.0, 8, True)
        assert commit.loss == pytest.approx(whole.loss, rel=1e-5)
        assert commit.norm == pytest.approx(whole.norm, rel=1e-5)


def test_no_weight_is_sent_for_unweighted_losses(aggregator, start):
    commit, _ = one_gradient(aggregator, start, 1, weighted=False)
    assert commit.weight is UNSET


def test_a_mini_batch_without_labels_is_excluded_from_the_mean(aggregator, start):
    model = nn.Linear(4, 3)

    def body(session):
        session.attach(model, sentences())
        for _ in session:
            session.push(model(session.batch()[0]).mean() * float("nan"), 0)

    worker = start(model=model, body=body)
    aggregator.welcome()
    commit, data = aggregator.one_iteration(0, 0)
    assert (commit.weight, commit.finite, commit.absent) == (0.0, True, (0, 1))
    assert not any(data)
    finish(aggregator, worker)


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ([-1], "is -1, but must be"),
        ([float("nan")], "is nan, but must be"),
        (["many"], "is not a number"),
        ([torch.ones(2)], "is not a number"),
        ([torch.tensor(0.35)], r"0.35.*at least 1"),
        ([3, None], "some losses come with a weight"),
        ([None, 3], "some losses come with a weight"),
    ],
)
def test_an_invalid_weight_is_refused(aggregator, start, weights, message):
    model = nn.Linear(4, 3)

    def body(session):
        session.attach(model, sentences())
        for weight, _ in zip(weights, session, strict=False):
            session.push(model(session.batch()[0]).mean(), weight)

    worker = start({"training": TRAINING | {"accumulate": 2}}, model=model, body=body)
    aggregator.welcome()
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError, match=message):
        worker.join()


def test_a_weight_that_stays_0_is_refused():
    given = WeightValidator()
    for _ in range(31):
        assert given.take(torch.tensor(0.0)) == 0
    with pytest.raises(ProgramError, match=r"was 0 .* 32 losses"):
        given.take(torch.tensor(0.0))
    later = WeightValidator()
    assert [later.take(weight) for weight in [3, *[0] * 99]][-1] == 0, "a mini-batch may have no labels"
