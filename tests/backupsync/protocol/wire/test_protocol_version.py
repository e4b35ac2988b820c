"""A change of any message needs a new protocol version, and the handshake that compares them never changes.

After such a change, raise `PROTOCOL`, run this file with `BACKUPSYNC_WRITE_GOLDEN=1`, and delete the file of
the previous version. The variable never overwrites a file.
"""

import hashlib
import json
import os
from functools import partial
from pathlib import Path

import pytest
from msgspec import NODEFAULT, Struct, defstruct, inspect, structs

from backupsync.protocol.wire import ddp_messages, messages, shard_messages
from backupsync.protocol.wire.auth import aggregator_proof, attach_proof, derive_key, peer_proof
from backupsync.protocol.wire.frames import decode, decode_from_worker, encode
from backupsync.protocol.wire.messages import PROTOCOL, Index, Message
from backupsync.protocol.wire.schema import Schema

from .wire_examples import CHALLENGE, HELLO, TENSORS, decode_from_aggregator

GOLDEN = Path(__file__).with_name(f"protocol-{PROTOCOL}.json")
HANDSHAKE = json.loads(Path(__file__).with_name("handshake.json").read_text())
"""Bytes that f588b6e8 has written."""
KEY = bytes(range(32))
PARTS = (
    "tag",
    "array_like",
    "forbid_unknown_fields",
    "encode_name",
    "required",
    "type",
    "item_type",
    "item_types",
    "key_type",
    "value_type",
)
BOUNDS = ("ge", "gt", "le", "lt", "min_length", "max_length")


def describe(node) -> object:
    """Return what decides how a type or field is encoded and accepted, without names of classes and docs."""
    if isinstance(node, tuple):
        return [describe(one) for one in node]
    if isinstance(node, inspect.EnumType):
        return sorted(member.value for member in node.cls)
    if isinstance(node, inspect.LiteralType):
        return sorted(node.values)
    if isinstance(node, inspect.UnionType):
        return sorted(map(describe, node.types), key=str)
    if not isinstance(node, Struct):
        return node
    found = {name: describe(getattr(node, name, None)) for name in ("fields", *PARTS, *BOUNDS)}
    if isinstance(node, inspect.Field) and not node.required:
        found["default"] = repr(
            node.default_factory()
            if node.default is NODEFAULT and callable(node.default_factory)
            else node.default
        )
    return [type(node).__name__, {name: value for name, value in found.items() if value is not None}]


def digest(kind: type) -> str:
    return hashlib.sha256(json.dumps(describe(inspect.type_info(kind))).encode()).hexdigest()[:16]


def digests() -> dict[str, str]:
    found = {
        f"{module.__name__.rpartition('.')[2]}: {kind.__struct_config__.tag}": digest(kind)
        for module in (messages, shard_messages, ddp_messages)
        for kind in vars(module).values()
        if isinstance(kind, type) and issubclass(kind, Message) and kind.__module__ == module.__name__
    }
    return dict(sorted(found.items()))


def test_the_messages_are_those_of_this_protocol_version():
    if os.environ.get("BACKUPSYNC_WRITE_GOLDEN") and not GOLDEN.exists():
        GOLDEN.write_text(json.dumps(digests(), indent=1) + "\n")
    assert digests() == json.loads(GOLDEN.read_text()), __doc__


def test_a_field_its_type_its_bound_and_its_default_count_but_a_docstring_does_not():
    def message(*fields, doc=""):
        return digest(defstruct("One", fields, bases=(Message,), tag="one", namespace={"__doc__": doc}))

    variants = [
        (),
        (("a", int),),
        (("b", int),),
        (("a", str),),
        (("a", Index),),
        (("a", int, 0),),
        (("a", int, 1),),
    ]
    assert len({message(*fields) for fields in variants}) == len(variants)
    assert message(doc="one") == message(doc="another")


@pytest.mark.parametrize(
    ("names", "read"),
    [
        (("hello", "proof", "fetch-weights"), decode_from_worker),
        (("challenge", "refused"), decode_from_aggregator),
        (
            ("shard-hello", "shard-proof"),
            partial(decode, decoder=shard_messages.SHARD_TO_AGGREGATOR),
        ),
        (
            ("ddp rank-hello", "ddp rank-proof", "ddp agent-proof", "ddp supervisor-proof"),
            partial(decode, decoder=ddp_messages.FROM_RANK),
        ),
    ],
    ids=["worker", "aggregator", "shard", "rank"],
)
def test_every_version_can_read_the_handshake_of_every_other(names, read):
    for name in names:
        frame = bytes.fromhex(HANDSHAKE[name])
        message, _ = read([frame], 0)
        assert encode(message) == [frame], name


def test_proofs_and_derived_keys_never_change():
    hello = structs.replace(HELLO, protocol=2)
    found = {
        "schema hash": Schema(TENSORS).hash,
        "worker proof": peer_proof(KEY, hello, CHALLENGE),
        "aggregator proof": aggregator_proof(KEY, hello, CHALLENGE),
        "attach proof": attach_proof(KEY, "worker", KEY, 5, KEY[::-1]),
        "control token": derive_key(KEY, "control"),
        "curve secret": derive_key(KEY, "curve"),
    }
    assert {name: value.hex() for name, value in found.items()}.items() <= HANDSHAKE.items()
