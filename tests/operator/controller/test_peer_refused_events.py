"""The rate limit for PeerRefused events."""

from message_facts import mentions

from backupsync.protocol.control_api import Refusal
from backupsync_operator.k8s.event_recorder import REFUSAL_EVENT_SECONDS, refusal_events

UNKNOWN_PEER = Refusal("rank 1 attempt 1", "wrong-key", "not made with this job's key")


def test_a_refusal_is_reported_once():
    message, reported = refusal_events([UNKNOWN_PEER], {}, 100.0)
    (line,) = message
    assert mentions(line, "rank 1 attempt 1", "wrong-key", "not made with this job's key")
    assert refusal_events([UNKNOWN_PEER], reported, 101.0 + REFUSAL_EVENT_SECONDS) == ([], reported)


def test_a_peer_with_a_thousand_names_is_reported_once_per_code():
    _, reported = refusal_events([UNKNOWN_PEER], {}, 100.0)
    many = [Refusal(f"rank {n} attempt 1", "wrong-key", "no") for n in range(1000)]
    replaced = Refusal("rank 0 attempt 1", "not-a-member", "replaced")
    message, reported = refusal_events([*many, replaced], reported, 101.0)
    (line,) = message
    assert mentions(line, "rank 0 attempt 1", "not-a-member", "replaced")
    message, _ = refusal_events([*many, replaced], reported, 100.0 + REFUSAL_EVENT_SECONDS)
    (line,) = message
    assert mentions(line, "rank 999 attempt 1", "999 more", "wrong-key")


def test_a_peer_that_retries_is_reported_again_after_a_while():
    _, reported = refusal_events([UNKNOWN_PEER], {}, 100.0)
    again = Refusal(UNKNOWN_PEER.peer, UNKNOWN_PEER.code, UNKNOWN_PEER.detail, count=2)
    assert refusal_events([again], reported, 101.0)[0] == []
    assert len(refusal_events([again], reported, 100.0 + REFUSAL_EVENT_SECONDS)[0]) == 1


def test_a_refusal_that_the_aggregator_dropped_causes_no_event():
    _, reported = refusal_events([UNKNOWN_PEER], {}, 100.0)
    assert refusal_events([], reported, 101.0 + REFUSAL_EVENT_SECONDS) == ([], reported)
