"""`backupsync.ddp.balance` trains as one process would, and refuses what it cannot divide."""

from itertools import islice

import pytest
import torch
from ddp_scripts import balance_cases, script_cases
from message_facts import mentions
from torch.utils.data import (
    BatchSampler,
    ChainDataset,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    WeightedRandomSampler,
)
from torch_features import needs_fsdp2_on_cpu

from backupsync.ddp import balance
from backupsync.errors import BackupSyncError
from backupsync_worker.ddp.measurement.loader_hooks import can_balance

DATA = list(range(21))
SAMPLER = DistributedSampler(DATA, 2, 1)
BASIC = [
    "Prefetching",
    "OneRankIterates",
    "OneRankCountsMoreSteps",
    "TwoModels",
    "CollectiveInBackward",
    "Pairs",
    "CustomSampler",
    "Resumed",
]


@pytest.fixture(scope="module")
def found(tmp_path_factory, fork_server):
    return balance_cases.run(tmp_path_factory.mktemp("balance"), "gloo", [*BASIC, "misuses"])


@pytest.mark.integration
@pytest.mark.parametrize("name", BASIC)
def test_changing_sizes_train_as_one_process(found, name):
    balance_cases.check(found[name])


@pytest.mark.integration
@pytest.mark.parametrize(
    "name",
    ["Accumulation", "FetchesAhead", "SlowLoaderProcess", pytest.param("Fsdp2", marks=needs_fsdp2_on_cpu)],
)
def test_more_scripts_train_as_one_process(tmp_path, fork_server, name):
    balance_cases.check(balance_cases.run(tmp_path, "gloo", [name])[name])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "cause"), [("never", "without reading"), ("one rank", "without reading"), ("ahead", "fetched")]
)
def test_batches_stay_equal_without_the_weight(found, name, cause):
    assert all(rank[name][1] for rank in found["misuses"])
    assert mentions(found["misuses"][0][name][0], "BatchesNotBalanced", cause, "loader.weight")


@pytest.mark.integration
@pytest.mark.parametrize("name", ["later", "cycle", "peek"])
def test_a_later_step_without_its_weight_is_an_error(found, name):
    assert all(mentions(rank[name][0], "error", "loss * loader.weight") for rank in found["misuses"])


@pytest.mark.integration
def test_an_epoch_that_repeats_a_shuffled_order_gets_a_warning(found):
    warnings = found["misuses"][0]
    assert mentions(warnings["same order"][0], "EpochOrderRepeated", "same batches")
    assert [warnings[name][0] for name in ("new order", "unshuffled", "trial", "interrupted")] == [""] * 4


@pytest.mark.integration
def test_an_order_is_compared_with_the_previous_epoch_on_its_own_dataset(found):
    warnings = found["misuses"][0]
    for name in ("zipped", "zipped on one dataset", "in turn"):
        assert warnings[name] == [], name
    for name in ("zipped again", "new loaders again", "list again"):
        assert warnings[name] == ["EpochOrderRepeated"], name


@pytest.mark.integration
def test_training_on_a_copy_of_the_loader_gets_a_warning(found):
    assert mentions(found["misuses"][0]["copy"][0], "BatchesNotBalanced", "skip_first_batches")


@pytest.mark.integration
@pytest.mark.parametrize("name", ["seeds", "torch seeds", "torch epochs", "lengths"])
def test_ranks_with_different_orders_keep_their_own_batches(found, name):
    for rank in found["misuses"]:
        warning, kept_batches = rank[name]
        assert mentions(warning, "BatchesNotBalanced", "different global batches")
        assert kept_batches


@pytest.mark.integration
def test_batches_become_equal_when_the_orders_begin_to_differ(found):
    for rank in found["misuses"]:
        warning, (before, after) = rank["later seeds"]
        assert mentions(warning, "BatchesNotBalanced", "different global batches")
        assert before != after == balance_cases.BATCH


@pytest.mark.integration
@pytest.mark.parametrize("name", ["look", "one looks"])
def test_a_look_at_a_batch_before_set_epoch_is_no_disagreement(found, name):
    assert [rank[name][0] for rank in found["misuses"]] == ["", ""]


@pytest.mark.integration
def test_a_change_of_the_loader_is_followed_or_refused(found):
    assert mentions(found["misuses"][0]["size"][0], "batch_size = 9", "8", "balance() again")
    assert mentions(found["misuses"][0]["collate"][0], "new collate_fn")


@pytest.mark.integration
def test_backup_workers_and_different_limits_are_refused(found):
    assert mentions(found["misuses"][0]["backups"][0], "backup workers = 1", "--backup-workers", "0")
    assert mentions("".join(rank["limits"][0] for rank in found["misuses"]), "max_batch_size", "same value")


@pytest.mark.integration
def test_a_loader_outlives_its_process_group_without_keeping_the_store(launch_case):
    assert launch_case(script_cases.a_balanced_loader_serves_two_process_groups).count("is balanced") == 4


@pytest.mark.parametrize("sampler", [SAMPLER, None])
def test_outside_ddp_mode_the_batches_are_the_loaders(sampler):
    loader = balance(original := DataLoader(DATA, 4, sampler=sampler), max_batch_size=6)
    assert [(x.tolist(), loader.weight) for x in loader] == [(x.tolist(), 1) for x in original]
    assert (len(loader), loader.sampler) == (len(original), original.sampler)


def test_outside_ddp_mode_an_epoch_can_be_set_and_resumed():
    class Epochs(list):
        def set_epoch(self, epoch):
            self.epoch = epoch

    batches = BatchSampler(DistributedSampler(DATA, 2, 1), 4, False)
    loader = balance(DataLoader(Epochs(DATA), batch_sampler=batches), max_batch_size=6)
    loader.set_epoch(3)
    assert (batches.sampler.epoch, loader.dataset.epoch) == (3, 3)
    loader.skip_first_batches(2)
    assert [x.tolist() for x in loader] == list(batches)[2:]
    assert [x.tolist() for x in loader] == list(batches)
    with pytest.raises(BackupSyncError, match=r"skip_first_batches\(4\).*0 to 3"):
        loader.skip_first_batches(4)


class OwnLoader(DataLoader):
    def __iter__(self):
        return super().__iter__()


class ReshufflingSampler(DistributedSampler):
    def __iter__(self):
        return iter(torch.randperm(len(self)).tolist())


class EveryOtherBatch:
    """Divides the batches of another batch sampler among the ranks, as frameworks do."""

    def __init__(self, sampler):
        self.batch_sampler = BatchSampler(sampler, 4, False)

    def __iter__(self):
        return islice(self.batch_sampler, 0, None, 2)


@pytest.mark.parametrize(
    ("loader", "expected"),
    [
        (DataLoader(DATA, 4, sampler=SAMPLER), True),
        (DataLoader(DATA, batch_sampler=EveryOtherBatch(RandomSampler(DATA))), True),
        (DataLoader(DATA, batch_sampler=EveryOtherBatch(RandomSampler(DATA, replacement=True))), False),
        (DataLoader(DATA, batch_sampler=EveryOtherBatch(WeightedRandomSampler([1], 9))), False),
        (DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 1, 0)), False),
        (DataLoader(DATA, 4, sampler=ReshufflingSampler(DATA, 2, 1)), False),
        (DataLoader(DATA, 4, shuffle=True), False),
        (DataLoader(DATA, 1, sampler=SAMPLER), False),
        (DataLoader(DATA, None, sampler=SAMPLER), False),
        (DataLoader(DATA, batch_sampler=[[0]]), False),
        (DataLoader(ChainDataset([]), 4), False),
    ],
)
def test_balancing_is_recommended_only_if_the_script_loses_nothing(monkeypatch, loader, expected):
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert can_balance(iter(loader)) is expected


def test_trying_a_sampler_leaves_the_random_state_alone():
    state = torch.get_rng_state()
    with pytest.raises(BackupSyncError, match="another order each time"):
        balance(DataLoader(DATA, 4, sampler=ReshufflingSampler(DATA, 2, 1)), max_batch_size=6)
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize(
    ("loader", "maximum", "facts"),
    [
        (DATA, 6, ["loader = list", "DataLoader"]),
        (DataLoader(ChainDataset([]), 4), 6, ["ChainDataset", "__getitem__"]),
        (DataLoader(DATA, 4, shuffle=True), 6, ["RandomSampler", "DistributedSampler", "lose", "set_epoch"]),
        (OwnLoader(DATA, 4, sampler=SAMPLER), 6, ["OwnLoader", "cannot be balanced", "lose", "resuming"]),
        (
            DataLoader(DATA, 4, sampler=WeightedRandomSampler([1], 9)),
            6,
            ["WeightedRandomSampler", "lose", "class weights"],
        ),
        (DataLoader(DATA, batch_sampler=[[0]]), 6, ["batch_sampler = list", "batch_size"]),
        (DataLoader(DATA, None, sampler=SAMPLER), 6, ["batch_sampler = None", "batch_size"]),
        (DataLoader(DATA, 1, sampler=SAMPLER), 6, ["batch_size = 1", "at least 2"]),
        (DataLoader(DATA, 4, sampler=SAMPLER), 4, ["max_batch_size = 4", "above"]),
        (DataLoader(DATA, 4, sampler=SAMPLER), 6.0, ["max_batch_size = 6.0", "whole number"]),
    ],
)
def test_bad_input_is_refused(monkeypatch, loader, maximum, facts):
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(BackupSyncError) as error:
        balance(loader, max_batch_size=maximum)
    assert mentions(str(error.value), *facts)


@pytest.mark.parametrize(
    ("multiple", "facts"),
    [
        *((value, [f"multiple_of = {value}", "divides", "8"]) for value in (0, 3, 8, 2.0)),
        (4, ["max_batch_size = 11", "multiple_of = 4", "12"]),
    ],
)
def test_a_multiple_that_leaves_no_other_size_is_refused(multiple, facts):
    with pytest.raises(BackupSyncError) as error:
        balance(DataLoader(DATA, 8, sampler=SAMPLER), max_batch_size=11, multiple_of=multiple)
    assert mentions(str(error.value), *facts)
