"""The helper behind most assertions on messages can fail."""

from message_facts import mentions


def test_facts_must_be_whole_in_order_and_on_one_line():
    assert mentions(["joined", "worker 1 is now at attempt 2."], "worker 1", "2")
    for wrong in (
        "worker 10: 2",
        "worker 1: 2.5",
        "worker 1: 0.2",
        "worker 1: -2",
        "2 worker 1",
        "worker 1\n2",
    ):
        assert not mentions(wrong, "worker 1", "2")
