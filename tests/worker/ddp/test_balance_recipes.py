"""The guide's recipes for balanced batches train as their frameworks do without them."""

from importlib.util import find_spec

import pytest
from ddp_scripts import balance_recipes
from ddp_scripts.balance_recipes import BATCH, RECIPES
from message_facts import mentions
from torch.utils.data import DataLoader, WeightedRandomSampler

from backupsync.ddp import balance
from backupsync.errors import BackupSyncError
from backupsync_worker.ddp.balancing.global_batches import global_order

pytestmark = [pytest.mark.integration, pytest.mark.frameworks]
DATA = list(range(512))


@pytest.fixture(scope="module")
def ranks(tmp_path_factory, fork_server):
    pytest.importorskip("transformers", minversion="5.27")
    if not (find_spec("accelerate") and find_spec("lightning")):
        pytest.skip("the extras `transformers` and `lightning` are not installed")
    return balance_recipes.run(tmp_path_factory.mktemp("recipes"))


@pytest.mark.parametrize("mode", ["balanced", "resumed"])
@pytest.mark.parametrize("recipe", RECIPES)
def test_a_recipe_gives_the_weights_of_plain_ddp(ranks, recipe, mode):
    fast, slow = (rank[recipe] for rank in ranks)
    assert min(slow[mode]["sizes"]) < BATCH < max(fast[mode]["sizes"])
    assert len(fast["resumed"]["sizes"]) < len(fast["plain"]["sizes"])
    for runs in (fast, slow):
        plain = runs["plain"]["change"]
        assert (runs[mode]["change"] - plain).norm() < 1e-4 * plain.norm()
        assert runs[mode]["warnings"] == []


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_job_is_advised_to_balance_until_it_follows_the_recipe(ranks, recipe):
    assert [run["can_balance"] for run in ranks[0][recipe].values()] == [True, False, False]


@pytest.mark.parametrize("recipe", RECIPES)
def test_every_example_is_reported(ranks, recipe):
    for rank in ranks:
        assert rank[recipe]["balanced"]["examples"] == sum(rank[recipe]["balanced"]["sizes"])


def repeated_augmentation(rank):
    return pytest.importorskip("timm.data.distributed_sampler").RepeatAugSampler(DATA, 2, rank)


def grouped_by_length(rank):
    kind = pytest.importorskip("transformers.trainer_pt_utils").DistributedLengthGroupedSampler
    return kind(BATCH, num_replicas=2, rank=rank, lengths=DATA)


@pytest.mark.parametrize("sampler_of", [repeated_augmentation, grouped_by_length])
def test_the_samplers_that_the_guide_names_keep_their_global_batches(sampler_of):
    samplers = [sampler_of(rank) for rank in range(2)]
    for sampler in samplers:
        balance(DataLoader(DATA, BATCH, sampler=sampler), max_batch_size=12).set_epoch(3)
    expected = [index for pair in zip(*samplers, strict=True) for index in pair]
    assert [list(global_order(sampler).indices) for sampler in samplers] == [expected] * 2


def test_weighted_sampling_in_lightnings_wrapper_is_refused_with_what_a_change_would_lose():
    wrapper = pytest.importorskip("lightning.fabric.utilities.distributed").DistributedSamplerWrapper
    sampler = wrapper(WeightedRandomSampler([1.0] * len(DATA), 256), 2, 0)
    with pytest.raises(BackupSyncError) as error:
        balance(DataLoader(DATA, BATCH, sampler=sampler), max_batch_size=12)
    assert mentions(str(error.value), "cannot be balanced", "lose", "class weights")
