"""The operator's secret key, and the job keys that are derived from it."""

import base64
import hashlib
import hmac
import secrets
from contextlib import suppress

from backupsync.errors import BackupSyncError
from backupsync_operator.k8s.api import AlreadyExists, Api, Object
from backupsync_operator.k8s.kinds import SECRETS

KEY_BYTES = 32
FIELD = "key"
_ID_DIGITS = 8
"""The hex digits of a key's identifier. The name of a job's Secret has as many of the job's uid."""


def job_key(operator_key: bytes, uid: str) -> bytes:
    """Derive a job's 32-byte key by HMAC-SHA256, so that its Secret never has to be read."""
    return hmac.new(operator_key, b"backupsync/1/job/" + uid.encode("ascii"), hashlib.sha256).digest()


def job_key_id(operator_key: bytes, uid: str) -> str:
    """Return a public identifier of a job's key, from which neither the key nor a token can be derived."""
    digest = hmac.new(operator_key, b"backupsync/1/job-id/" + uid.encode("ascii"), hashlib.sha256)
    return digest.hexdigest()[:_ID_DIGITS]


async def operator_key(api: Api, namespace: str, name: str) -> bytes:
    """Return the operator's key, creating its Secret if needed. Raises BackupSyncError if it is invalid."""
    while not (secret := await api.find(SECRETS, namespace, name)):
        with suppress(AlreadyExists):  # another operator created it first
            await api.create(SECRETS, namespace, _new_key_secret(name))
    return _decode_key(secret, f"{namespace}/{name}")


def _new_key_secret(name: str) -> Object:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "labels": {"app.kubernetes.io/part-of": "backupsync"}},
        "type": "Opaque",
        "stringData": {FIELD: secrets.token_hex(KEY_BYTES)},
    }


def _decode_key(secret: Object, name: str) -> bytes:
    try:
        key = bytes.fromhex(base64.b64decode(secret["data"][FIELD]).decode("ascii").strip())
    except (KeyError, TypeError, ValueError) as error:
        raise BackupSyncError(
            f"secret {name}: the field `{FIELD}` must hold {2 * KEY_BYTES} hex digits; delete the Secret, "
            "and the operator will create a new one"
        ) from error
    if len(key) != KEY_BYTES:
        raise BackupSyncError(
            f"secret {name}: the field `{FIELD}` holds {len(key)} bytes, but must hold {KEY_BYTES}"
        )
    return key
