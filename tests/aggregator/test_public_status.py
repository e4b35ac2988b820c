"""Without the job's token, `/status` has no text from the program."""

import urllib.request
from contextlib import closing

import msgspec
import pytest
from msgspec import inspect

from backupsync import reasons
from backupsync.protocol.control_api import AggregatorStatus, Desired, MemberStatus, Refusal
from backupsync_aggregator.control_server import ControlServer, Mailbox
from backupsync_aggregator.public_status import HIDDEN, public_status

SIGNATURE = "MADE-UP-SIGNATURE"
ERROR = f"404 Not Found for url: https://data.example.com/7.json?sig={SIGNATURE}"
STATUS = AggregatorStatus(
    job="leak",
    uid="uid-1",
    epoch=2,
    phase="Training",
    reason=reasons.CHECKPOINT_FAILED,
    iteration=7,
    loss=0.5,
    members=(MemberStatus(rank=1, attempt=3, start=0, state="Live", phase=""),),
    refusals=(Refusal("10.0.0.1", "wrong-key", ERROR),),
    remarks=(reasons.Remark(reasons.MINI_BATCHES_LEFT_OUT, ERROR, "correct the example"),),
)


def filled(kind):
    """Return a value of this type in which every text, at any depth, is the program's error."""
    match kind:
        case inspect.StructType():
            return kind.cls(**{field.name: filled(field.type) for field in kind.fields})
        case inspect.NamedTupleType():
            return kind.cls(*(filled(field.type) for field in kind.fields))
        case inspect.UnionType():
            return filled(next(one for one in kind.types if not isinstance(one, inspect.NoneType)))
        case inspect.VarTupleType():
            return (filled(kind.item_type),)
        case inspect.TupleType():
            return tuple(map(filled, kind.item_types))
        case inspect.DictType():
            return {filled(kind.key_type): filled(kind.value_type)}
        case inspect.EnumType():
            return next(iter(kind.cls))
        case inspect.LiteralType():
            return kind.values[0]
    samples = {inspect.StrType: ERROR, inspect.IntType: 1, inspect.FloatType: 1.5, inspect.BoolType: True}
    return samples[type(kind)]


def test_no_field_shows_its_text_and_the_operator_can_still_decode_the_status():
    status = msgspec.structs.replace(filled(inspect.type_info(AggregatorStatus)), job="leak", uid="uid-1")
    page = msgspec.json.encode(public_status(status))
    assert SIGNATURE.encode() not in page
    decoded = msgspec.json.decode(page, type=AggregatorStatus)
    assert (decoded.suspension_problem, decoded.metrics) == (HIDDEN, {})


def test_numbers_and_fixed_words_stay():
    assert public_status(STATUS) == msgspec.structs.replace(
        STATUS,
        refusals=(Refusal(HIDDEN, "wrong-key", HIDDEN),),
        remarks=(reasons.Remark(reasons.MINI_BATCHES_LEFT_OUT, HIDDEN, HIDDEN),),
    )


@pytest.mark.parametrize(
    ("headers", "has_text"),
    [({}, False), ({"Authorization": "Bearer other"}, False), ({"Authorization": "Bearer token"}, True)],
)
def test_the_port_shows_an_exception_only_with_the_token(headers, has_text):
    mailbox = Mailbox(Desired(term=0, generation=1, members=(), workers=1, backup_workers=0), lambda: None)
    mailbox.publish(STATUS)
    with closing(ControlServer("127.0.0.1", 0, "token", mailbox, bytes)) as server:
        request = urllib.request.Request(f"http://127.0.0.1:{server.port}/status", headers=headers)
        with urllib.request.urlopen(request, timeout=30) as response:
            page = response.read()
    assert (SIGNATURE.encode() in page) is has_text
    assert msgspec.json.decode(page, type=AggregatorStatus).iteration == 7
