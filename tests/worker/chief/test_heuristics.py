"""The limits in the chief's heuristics, with given values."""

import itertools
import math

import pytest
import torch
from torch.utils.data import DataLoader

from backupsync import reasons
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.state import variables
from backupsync_worker.chief.state.attributes import Attributes
from backupsync_worker.chief.state.values import fingerprint, matches
from backupsync_worker.chief.step_history import Step, StepHistory


class EstimatingSampler:
    """Claims to have three batches, and yields `batches` of them, or never ends."""

    def __init__(self, batches):
        self.batches = batches

    def __len__(self):
        return 3

    def __iter__(self):
        return ([index % 10] for index in itertools.islice(itertools.count(), self.batches))


@pytest.mark.parametrize(("yielded", "used"), [(2, 2), (11, 11), (12, 3), (None, 3)])
def test_a_sampler_is_cut_at_its_length_only_if_it_seems_endless(yielded, used):
    data = TrainingData.of(DataLoader(range(10), batch_sampler=EstimatingSampler(yielded)))
    assert len(data.sample(seed=0, epoch=0)) == used


@pytest.mark.parametrize("first_loss", [0.1, 7.0])
def test_the_losses_before_a_resume_fall_and_stay_above_the_first_real_one(first_loss):
    chief = StepHistory()
    published = {}
    for number, previous_loss in [(4, None), (5, first_loss)]:
        chief.append(number, Step(previous_loss, 0, None, None, False, None), published, step_given=True)
    worker = StepHistory()
    worker.update(published)
    losses = [worker.loss(number) for number in range(5)]
    assert losses[-1] == first_loss
    assert all(earlier > later for earlier, later in itertools.pairwise(losses))
    assert losses[-2] > first_loss + 1


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        ([1.00001, 2.0, math.pi], True),
        ([1.01, 2.0, math.pi], False),
        ([2.0, 1.0, math.pi], False),
        ([-1.0, 2.0, math.pi], False),
    ],
)
def test_a_fingerprint_ignores_rounding_but_not_the_order_or_the_sign(other, is_same):
    assert matches(fingerprint([1.0, 2.0, math.pi]), fingerprint(other)) is is_same


@pytest.mark.parametrize(
    ("changes_every", "kind", "has_skipped", "warns"),
    [
        (2, int, False, False),
        (100, int, False, True),
        (2, int, True, True),
        (2, float, True, True),
        (2, torch.tensor, True, False),
    ],
)
def test_a_variable_that_changes_with_most_batches_may_differ_unless_it_is_a_number_after_a_skip(
    monkeypatch, changes_every, kind, has_skipped, warns
):
    warnings = []
    monkeypatch.setattr(variables, "notice", lambda reason, *_: warnings.append(reason))
    watched = variables.Variables(Attributes())
    weight = 0

    def forward():
        return weight

    watched.forward = forward
    watched.has_skipped = has_skipped
    for step in range(12):
        weight = kind(step // changes_every)
        with watched.on_worker({"weight": fingerprint(-1)}, reasons.STATE_DIFFERS):
            forward()
    assert bool(warnings) is warns
