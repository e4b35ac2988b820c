"""The aggregator fixes a job's kind of order, and never mixes workers with different ones."""

import pytest
from message_facts import mentions
from msgspec import UNSET

from backupsync.wire.frames import Rejected
from backupsync.wire.messages import KEYED_ORDER, Commit, Hello, RefusalCode
from backupsync_aggregator.handlers.job_order import JobOrder

OLDER = KEYED_ORDER - 1


def hello(protocol):
    return Hello("job", 0, 1, 0, bytes(32), protocol, bytes(32), bytes(32))


def commit(keyed=UNSET):
    return Commit(1, 1, 0, 0, scale=1.0, examples=8, finite=True, norm=1.0, loss=1.0, keyed=keyed)


def resumed(order):
    return JobOrder({"iteration": 5, **order.saved()})


def test_a_new_job_lets_the_size_decide_also_after_its_first_checkpoint():
    order = JobOrder({})
    order.admit(hello(KEYED_ORDER))
    assert order.for_ticket() == resumed(order).for_ticket() == "by-size"


def test_a_keyed_first_gradient_fixes_that_order_and_has_it_stored_once():
    order = JobOrder({})
    stored = []
    order.on_keyed = lambda: stored.append(order.saved())
    assert all(order.take(commit(keyed)) for keyed in (True, UNSET, True))
    assert stored == [{"order": "keyed"}]
    assert order.for_ticket() == resumed(order).for_ticket() == "keyed"


def test_any_other_first_gradient_fixes_the_list_which_is_stored_as_in_older_versions():
    order = JobOrder({})
    assert order.take(commit())
    assert order.saved() == {}
    assert order.for_ticket() is resumed(order).for_ticket() is UNSET


def test_an_older_worker_before_the_first_gradient_fixes_the_list_and_keyed_gradients_are_refused():
    order = JobOrder({})
    order.admit(hello(OLDER))
    assert order.for_ticket() is UNSET
    assert not order.take(commit(keyed=True))
    assert order.take(commit())


def test_a_keyed_job_refuses_an_older_worker():
    order = JobOrder({"iteration": 5, "order": "keyed"})
    with pytest.raises(Rejected) as caught:
        order.admit(hello(OLDER))
    assert caught.value.code is RefusalCode.UNSUPPORTED
    assert mentions(caught.value.detail, "keyed permutation", "upgrade")
    assert order.for_ticket() == "keyed"
