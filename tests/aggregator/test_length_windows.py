"""The window that a job chooses for `groupByLength` saves padding, and costs no held-out loss."""

import numpy as np
import torch
from torch.nn.functional import cross_entropy, one_hot

from backupsync.spec import JobSpec
from backupsync_aggregator.round.data.job_order import choose_grouping
from backupsync_worker.data.order import EpochOrder

CLASSES = 8
EXAMPLES = 1280
HELD_OUT = 2000
WORKERS = 2
BATCH_SIZE = 8
SPEC = {
    "program": {"entrypoint": "train:Texts"},
    "aggregation": {"workers": WORKERS, "backupWorkers": 0},
    "training": {
        "epochs": 1,
        "batchSize": BATCH_SIZE,
        "optimizer": {"lr": 0.3},
        "loader": {"groupByLength": True},
    },
}


def loss_and_padded_length(seed, grouping):
    """Train a linear classifier for one epoch, on examples whose lengths depend on their labels."""
    torch.manual_seed(seed)
    labels = torch.randint(CLASSES, (EXAMPLES + HELD_OUT,))
    inputs = 0.5 * torch.randn(CLASSES, 16)[labels] + torch.randn(len(labels), 16)
    lengths = (0.6 * (labels / 2.3 + torch.randn(len(labels))))[:EXAMPLES].exp()
    order = EpochOrder(EXAMPLES, seed)
    if grouping is not None:
        order.group_by(lengths.double().numpy(), grouping)
    steps = torch.tensor(order.indices(0, 0, EXAMPLES)).view(-1, WORKERS * BATCH_SIZE)
    weight = torch.zeros(16, CLASSES)
    bias = torch.zeros(CLASSES)
    rate = SPEC["training"]["optimizer"]["lr"]
    for step in steps:
        errors = (inputs[step] @ weight + bias).softmax(dim=1) - one_hot(labels[step], CLASSES)
        weight -= rate * inputs[step].T @ errors / len(step)
        bias -= rate * errors.mean(dim=0)
    loss = cross_entropy(inputs[EXAMPLES:] @ weight + bias, labels[EXAMPLES:])
    return np.array([loss.item(), lengths[steps].amax(dim=1).sum().item()])


def test_the_loss_is_within_two_percent_of_a_shuffled_runs_with_six_tenths_of_its_padded_length():
    grouping = choose_grouping(JobSpec.model_validate(SPEC), {}, None)
    ratios = [
        loss_and_padded_length(seed, grouping) / loss_and_padded_length(seed, None) for seed in range(8)
    ]
    losses, padded_lengths = np.transpose(ratios)
    assert losses.max() < 1.02
    assert padded_lengths.mean() < 0.6
