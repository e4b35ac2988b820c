"""Real DDP over gloo, with skipped passes, against one process on the mini-batches that were computed."""

import pytest
from ddp_scripts import ddp_cases, rank_cases

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def results(tmp_path_factory, fork_server):
    return ddp_cases.run(tmp_path_factory.mktemp("ddp"), "gloo", 3, list(ddp_cases.CASES))


@pytest.mark.parametrize("name", ddp_cases.CASES)
def test_a_script_trains_on_the_computed_passes_or_as_plain_ddp(results, name):
    ddp_cases.check(name, results[name])


def test_every_permitted_pass_after_the_first_two_iterations_is_skipped(results):
    assert results["Plain"][0]["skipped"] == [(step, 0, step % 3) for step in range(2, ddp_cases.STEPS)]
    assert len(results["Accumulation"][0]["skipped"]) == 3 * (ddp_cases.STEPS - 2)


def test_skipping_ends_when_a_collective_appears_in_backward(results):
    assert [step for step, _, _ in results["CollectiveBeginsLater"][0]["skipped"]] == [2, 3]


@pytest.fixture(scope="module")
def found(tmp_path_factory, fork_server):
    return rank_cases.run(tmp_path_factory.mktemp("ranks"), "gloo", rank_cases.ON_CPUS)


@pytest.mark.parametrize("name", rank_cases.ON_CPUS)
def test_both_ranks_find_the_right_value(found, name):
    assert found[name] == [rank_cases.EXPECTED[name]] * 2
