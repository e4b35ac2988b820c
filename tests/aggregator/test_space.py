"""What fits on a checkpoint volume, at given sizes."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from message_facts import mentions

from backupsync.spec.quantities import parse_quantity
from backupsync_aggregator.checkpoints import space
from backupsync_aggregator.checkpoints.space import FileSizes, SizeSetting, StoredFiles, Usage

MB = 10**6
GI = 1 << 30
STORAGE = SizeSetting("/checkpoints", "spec.checkpoint.storage")


def adam(millions: int, **more: int) -> FileSizes:
    model = 4 * millions * MB
    return FileSizes(checkpoint=3 * model, first_checkpoint=model, model=model, **more)


def volume(sizes: FileSizes, total: int, *iterations: int, others: int = 0, **more) -> Usage:
    """A volume with the checkpoints of these iterations, each named after its iteration."""
    stored = [
        StoredFiles((str(at),), sizes.checkpoint if at else sizes.first_checkpoint) for at in iterations
    ]
    usage = Usage(
        total=total,
        free=0,
        older=tuple(stored[:-1]),
        newest=stored[-1] if stored else None,
        is_trained=bool(iterations and iterations[-1]),
        **more,
    )
    return replace(usage, free=total - others - usage.own)


def names(deletions) -> list[str] | None:
    return None if deletions is None else [name for files in deletions for name in files.names]


def fits(sizes: FileSizes, usage: Usage) -> bool:
    return space.shortage(sizes, usage, 3, STORAGE) is None


@pytest.mark.parametrize(("millions", "size"), [(20, None), (35, None), (60, "4Gi"), (350, "20Gi")])
def test_a_job_is_refused_on_1gi_unless_two_checkpoints_fit(millions, size):
    sizes = adam(millions)
    problem = space.shortage(sizes, volume(sizes, GI), 3, STORAGE)
    assert (problem is None) if size is None else mentions(problem, "two checkpoints", size)


@pytest.mark.parametrize(
    ("millions", "present", "deleted"),
    [
        (20, (0, 100, 200), []),
        (35, (0, 100), []),
        (35, (0, 100, 200), ["0", "100"]),
        (60, (0,), []),
        (66, (0,), []),
        (60, (0, 100), None),
        (80, (0,), None),
    ],
)
def test_a_checkpoint_takes_the_room_of_the_oldest_but_not_of_the_model_or_the_newest(
    millions, present, deleted
):
    sizes = adam(millions)
    assert names(space.plan_checkpoint(sizes, volume(sizes, GI, *present))) == deleted


def test_the_untrained_checkpoint_makes_room_for_the_first_trained_one():
    sizes = FileSizes(checkpoint=600, first_checkpoint=500, model=250)
    assert names(space.plan_checkpoint(sizes, volume(sizes, 1000, 0))) == ["0"]


def test_checkpoint_0_may_use_the_room_of_the_model_which_then_takes_it_back():
    sizes = adam(160)
    assert space.plan_checkpoint(sizes, volume(sizes, GI), is_first=True) == ()
    assert names(space.plan_model(sizes, volume(sizes, GI, 0))) == ["0"]


def test_the_only_trained_checkpoint_is_replaced_once_the_model_is_written():
    sizes = adam(60)
    full = volume(sizes, GI, 100, others=200 * MB)
    assert space.plan_model(sizes, full) is None
    written = volume(sizes, GI, 100, model=StoredFiles(("model",), sizes.model))
    assert names(space.plan_checkpoint_after_model(sizes, written)) == ["100"]


def test_the_best_model_comes_before_checkpoints():
    sizes = adam(60, best=240 * MB)
    assert space.plan_checkpoint(sizes, volume(sizes, GI, 0)) is None
    large = adam(100, best=400 * MB)
    assert names(space.plan_best(large, volume(large, GI, 0, best=large.best))) == ["0"]


def test_an_earlier_model_makes_room_for_the_new_one_only_beside_a_trained_checkpoint():
    earlier = StoredFiles(("model",), adam(60).model)
    assert names(space.plan_model(adam(60), volume(adam(60), GI, 100, model=earlier))) == ["model"]
    only_state = volume(adam(160), GI, model=StoredFiles(("model",), adam(160).model))
    assert space.plan_model(adam(160), only_state) is None


def test_keep_1_needs_room_for_two_checkpoints():
    sizes = adam(60)
    assert space.shortage(sizes, volume(sizes, 2 * sizes.checkpoint - 1), 1, STORAGE)
    assert space.shortage(sizes, volume(sizes, 2 * sizes.checkpoint), 1, STORAGE) is None


def test_the_models_must_fit_beside_a_checkpoint():
    sizes = FileSizes(checkpoint=10, first_checkpoint=10, model=15, best=15)
    assert fits(sizes, volume(sizes, 40))
    assert not fits(sizes, volume(sizes, 39))


@pytest.mark.parametrize("more", [{"trace": 64 << 20}, {"starting_weights": 1 << 18}])
def test_starting_weights_and_the_smallest_trace_come_before_the_checkpoints(more):
    sizes = adam(1, **more)
    assert fits(sizes, volume(sizes, 2 * sizes.checkpoint + (1 << 18)))
    assert not fits(sizes, volume(sizes, 2 * sizes.checkpoint + (1 << 18) - 1))


def test_the_need_has_one_more_checkpoint_and_best_model_than_are_kept():
    sizes = adam(100, best=400 * MB, starting_weights=400 * MB, trace=64 * MB)
    assert space.needed_bytes(sizes, 3) == (4 * 1200 + 400 + 2 * 400 + 400 + 64) * MB
    assert space.needed_bytes(adam(3, trace=1 << 40), 3) == (156 + 52) * MB, "the trace takes a quarter"


def test_the_trace_leaves_what_the_other_files_still_need():
    sizes = adam(10, trace=64 * MB)
    assert space.reserved_bytes(sizes, volume(sizes, GI, 100, trace=MB), 3) == (3 * 120 + 40) * MB


def test_the_size_to_ask_for_allows_for_other_files_and_the_file_system():
    sizes = adam(350)
    assert space.size_to_ask_for(sizes, volume(sizes, GI), 3) == "20Gi"
    crowded = volume(sizes, 20 * GI, 100, others=15 * GI)
    assert space.size_to_ask_for(sizes, crowded, 3) == "38Gi"
    assert mentions(
        space.shortage(sizes, crowded, 3, STORAGE), "spec.checkpoint.storage", "38Gi", "free 12Gi"
    )
    assert space.size_to_ask_for(adam(1), volume(adam(1), 4 * MB), 3) == "59Mi"


def test_without_a_field_the_error_names_the_path():
    problem = space.shortage(adam(100), volume(adam(100), GI), 3, SizeSetting("/data/out"))
    assert mentions(problem, "spec.checkpoint.path", "/data/out", "6Gi")
    assert "free" not in problem, "nothing else is on the volume"


@pytest.mark.parametrize(
    ("size", "text"), [(1, "1Ki"), (1 << 20, "1Mi"), (3 << 19, "1.5Mi"), (340 << 20, "340Mi"), (GI, "1Gi")]
)
def test_sizes_are_shown_in_the_units_of_kubernetes(size, text):
    assert space.format_bytes(size) == text


SIZES = st.builds(
    lambda first, state, model, has_best: FileSizes(
        checkpoint=(first + state) * MB,
        first_checkpoint=first * MB,
        model=model * MB,
        best=has_best * model * MB,
    ),
    st.integers(1, 400),
    st.integers(0, 800),
    st.integers(1, 400),
    st.booleans(),
)


def without(usage: Usage, deletions) -> Usage:
    assert deletions is not None
    assert not (usage.is_trained and usage.newest in deletions), "the only trained state was deleted"
    return replace(
        usage,
        free=usage.free + sum(files.size for files in deletions),
        older=tuple(files for files in usage.older if files not in deletions),
        newest=None if usage.newest in deletions else usage.newest,
    )


def run_job(sizes: FileSizes, usage: Usage, keep: int) -> Usage:
    """Write six checkpoints, a best model after each, and the final model."""
    for iteration in range(6):
        deletions = space.plan_checkpoint(sizes, usage, is_first=not iteration)
        if deletions is not None:
            usage = without(usage, deletions)
            new = StoredFiles((str(iteration),), sizes.checkpoint if iteration else sizes.first_checkpoint)
            assert usage.free >= new.size
            usage = replace(
                usage,
                free=usage.free - new.size,
                older=usage.checkpoints,
                newest=new,
                is_trained=iteration > 0,
            )
            usage = without(usage, usage.checkpoints[:-keep])
        usage = without(usage, space.plan_best(sizes, usage))
        usage = replace(usage, free=usage.free + usage.best - sizes.best, best=sizes.best)
    return without(usage, space.plan_model(sizes, usage))


@given(SIZES, st.integers(1, 5000), st.integers(1, 4))
def test_a_job_that_may_start_writes_every_checkpoint_and_its_models(sizes, total, keep):
    empty = volume(sizes, total * MB)
    if fits(sizes, empty):
        assert run_job(sizes, empty, keep).newest.names == ("5",)


@given(SIZES, st.integers(0, 5000), st.integers(1, 4))
def test_the_size_to_ask_for_keeps_all_checkpoints_on_a_file_system_that_keeps_an_eighth(sizes, others, keep):
    crowded = volume(sizes, (others + 1) * MB, others=others * MB)
    asked = int(parse_quantity(space.size_to_ask_for(sizes, crowded, keep)))
    grown = volume(sizes, asked * 7 // 8, others=others * MB)
    assert grown.free >= space.needed_bytes(sizes, keep)
    assert fits(sizes, grown)
    assert len(run_job(sizes, grown, keep).checkpoints) == keep


def test_the_final_model_of_a_resumed_job_makes_room_for_a_better_best_model():
    sizes = FileSizes(checkpoint=30, first_checkpoint=10, model=10, best=10)
    model = StoredFiles(("model.safetensors",), 10)
    usage = Usage(
        total=55, free=5, newest=StoredFiles(("checkpoint",), 30), is_trained=True, model=model, best=10
    )
    assert space.plan_best(sizes, usage) == (model,)
