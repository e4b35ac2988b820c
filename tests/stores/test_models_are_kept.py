"""On a volume and in a store, a job saves after its files were deleted, and its model is not passed over."""

import itertools
import os
import re
import shutil
import uuid
from functools import partial

import pytest
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MARKER, MODEL, ClaimOwner
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.errors import Fenced
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.model_files import write_models
from backupsync_aggregator.checkpoints.object_store import CheckpointStore
from backupsync_aggregator.checkpoints.saver import SaveHooks, Saver
from backupsync_aggregator.checkpoints.warm_start import load_warm_start
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_client.cli.commands.checkpoints import _fetch_for_store
from backupsync_client.cluster import Conflict
from backupsync_client.cluster.download import ModelRequest, fetch_stored

from .test_checkpoints_in_a_store import model, spec


@pytest.fixture(params=["volume", "store"])
def location(request, tmp_path, address):
    return address if request.param == "store" else str(tmp_path / "out")


def claimed(location, epoch=1, run="mine"):
    place = CheckpointStore(location, 3) if "://" in location else CheckpointDirectory(location, 3)
    place.claim(epoch, ClaimOwner(run, run).text(f"host-{epoch}"))
    return place


def empty(location):
    store = ObjectStore(location)
    store.remove(*store.names())


def test_an_emptied_location_is_claimed_again_with_its_marker(location):
    store = ObjectStore(location)
    store.write(MARKER, b"mine")
    place = claimed(location, 2)
    empty(location)
    place.save(5, model(5), {})
    assert (place.highest_claim(), store.read(MARKER)) == (2, b"mine")
    assert claimed(location, 3).load_newest(spec()).iteration == 5


@pytest.mark.parametrize("other_epoch", [None, 1, 2, 3])
def test_an_emptied_location_is_left_to_another_run(location, other_epoch):
    place = claimed(location, 2)
    empty(location)
    store = ObjectStore(location)
    if other_epoch is None:  # its aggregator has yet to start
        store.write(MARKER, b"theirs")
    else:
        claimed(location, other_epoch, "theirs")
    before = store.names()
    with pytest.raises(Fenced):
        place.save(5, model(5), {})
    assert store.names() == before


def test_a_replaced_aggregator_that_claims_again_is_fenced_again(location):
    old = claimed(location, 1)
    new = claimed(location, 2)
    empty(location)
    old.save(9, model(9), {})
    new.save(5, model(5), {})
    with pytest.raises(Fenced):
        old.save(10, model(10), {})
    assert new.load_newest(spec()).iteration == 5


def test_a_write_during_which_the_location_is_emptied_is_repeated(location, monkeypatch):
    place = claimed(location)
    restored = []
    saver = Saver(place, None, Metrics(), SaveHooks(save_lasting_files=lambda: restored.append(True)))
    owner_of = place._owner_of

    def empty_after_the_first_check(epoch):
        owner = owner_of(epoch)
        if not restored and next(checks) == (0 if "://" in location else 1):
            empty(location)
            if "://" not in location:
                shutil.rmtree(location)
        return owner

    checks = itertools.count()
    monkeypatch.setattr(place, "_owner_of", empty_after_the_first_check)
    assert saver.save(5, model(5)), saver.problem
    assert (place.load_newest(spec()).iteration, restored) == (5, [True])


def started_from(location, field):
    sections = spec().model_dump(mode="json", by_alias=True, exclude_unset=True)
    if field == "initFrom":
        sections["training"]["initFrom"] = location
    else:
        sections["checkpoint"] = {"from": {"path": location}}
    return load_warm_start(JobSpec.model_validate(sections), None)


@pytest.mark.parametrize(
    ("checkpoint", "final", "takes_model"),
    [(20, 60, True), (0, 20, True), (0, None, True), (60, 60, False), (80, 60, False), (20, None, False)],
)
def test_a_warm_start_takes_the_newest_weights(location, checkpoint, final, takes_model):
    place = claimed(location)
    place.save(checkpoint, model(1), {})
    place.save_files(partial(write_models, model(2), iteration=final))
    for field in ("initFrom", "from"):
        source = started_from(location, field)
        assert source.tensors["w"][0] == (2 if takes_model else 1)
        assert ("no state for the optimizer" in source.choice) == (takes_model and field == "from")


def test_a_later_run_with_only_a_model_precedes_an_earlier_runs_checkpoint(tmp_path):
    earlier = claimed(str(tmp_path / str(uuid.UUID(int=2)))).save(20, model(1), {})
    os.utime(earlier, (1000, 1000))
    claimed(str(tmp_path / str(uuid.UUID(int=1)))).save_files(partial(write_models, model(2), iteration=5))
    assert started_from(str(tmp_path), "from").tensors["w"][0] == 2


def test_a_model_in_a_store_is_protected_like_a_local_file(address, tmp_path):
    source = claimed(str(tmp_path / "source"))
    source.save(1, model(1), {})
    store = ObjectStore(address)

    def fetch(run, staging):
        (tmp_path / staging).mkdir()
        return _fetch_for_store(
            lambda out: fetch_stored(str(source.path), "newest", ModelRequest(out, run=run)),
            store,
            [MODEL],
            tmp_path / staging,
        )[0]

    store.upload(fetch("a", "first"), MODEL)
    source.save(2, model(2), {})
    assert load_file(fetch("a", "second"))["w"][0] == 2
    with pytest.raises(Conflict, match=re.escape(f"{address}/{MODEL}: already exists")):
        fetch("b", "third")
    claimed(address, run="c")
    with pytest.raises(Conflict, match=r"checkpoints of another run \(c\)"):
        fetch("a", "fourth")
