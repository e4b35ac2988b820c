"""Access to the files under an object store URL such as `s3://bucket/run`, through fsspec, with retries.

Credentials and the endpoint come from the environment, as the store's own library defines.
"""

import logging
import math
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from tenacity import Retrying, retry_if_exception, wait_exponential, wait_random_exponential

from backupsync.checkpoints.background_write import WriteCancelled, current_cancellation
from backupsync.errors import CheckpointError
from backupsync.spec.store_urls import is_store_url

RETRY_SECONDS: Final = 30.0
"""How long requests to an object store may keep failing before they are no longer retried."""
_BACKOFF: Final = wait_exponential(multiplier=0.125, max=4) + wait_random_exponential(multiplier=0.125, max=4)
"""Delays that double from 0.25 s to 8 s. Half of each is random, so that shards do not retry together."""
_TRANSIENT_STATUSES: Final = (408, 429, 500, 502, 503, 504)
_TRANSIENT_CODES: Final = (
    "BadDigest",
    "ConditionalRequestConflict",
    "IncompleteBody",
    "NoSuchUpload",  # also the answer to a repeated CompleteMultipartUpload whose first answer was lost
    "OperationAborted",
    "PendingCopyOperation",
    "RequestTimeout",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
)
_TRANSIENT_CLASSES: Final = (
    "ClientConnectionError",
    "ClientPayloadError",
    "ConnectionError",
    "HTTPClientError",
    "IncompleteReadError",
    "ResponseParserError",
    "TimeoutError",
    "TransientError",
)
"""The retried exceptions of Python, botocore and aiohttp, by name, as these packages are optional."""
_Result = TypeVar("_Result")
_S3: Final = ("s3://", "s3a://")
_AZURE: Final = ("az://", "abfs://", "abfss://")
_REMEDIES: Final[dict[type, str]] = {
    PermissionError: "check the credentials in the environment and their permissions",
    FileNotFoundError: "check the address: the bucket must exist",
}
_REMEDY: Final = (
    "check the endpoint and the credentials in the environment, and that the store has free space"
)
_TRANSIENT_REMEDY: Final = (
    "retrying did not help: check the endpoint in the environment, and the store's health"
)
_PART_BYTES: Final = 16 * 2**20
_PARTS_AT_ONCE: Final = 4
_AZURE_BLOCKS_AT_ONCE: Final = 8
"""adlfs would derive this from the limit on open files, and then hold the whole file in 4 MiB blocks."""
_MOST_PARTS: Final = 10_000
"""S3's limit on the parts of one upload."""
_VERSION_FIELDS: Final = (
    "size",
    "etag",
    "generation",
    "ino",
    "mtime",
    "created",
    "lastmodified",
    "last_modified",
)
"""Keys of fsspec's `info`, in lower case, that change when a file is replaced."""
_COPY_SECONDS: Final = 600.0
_COPY_POLL_SECONDS: Final = 0.5
_COMPARED_BYTES: Final = 2**16

_log = logging.getLogger(__name__)


class TransientError(OSError):
    """A retryable failure of a store operation whose requests succeeded, as when a file changes mid-read."""


class Retries:
    """Retries operations on one object store with exponential backoff.

    The time limit counts from the first failure of any operation since the last success. A long outage
    therefore stalls training once, not at every checkpoint.
    """

    def __init__(self) -> None:
        self._failing_since: float | None = None
        self._extended_until = 0.0

    def extend(self, seconds: float) -> None:
        """Keep retrying transient errors for at least the next `seconds`."""
        self._extended_until = time.monotonic() + seconds

    def run(self, operation: Callable[[], _Result], label: str) -> _Result:
        """Return the result of `operation`, or raise its last error. Failures are logged with `label`."""

        def should_retry(error: BaseException) -> bool:
            if not isinstance(error, Exception) or not is_transient(error):
                return False
            if self._failing_since is None:
                self._failing_since = time.monotonic()
            seconds_left = self._seconds_left()
            if seconds_left > 0:
                _log.warning("%s: %s; retrying for another %.0f s", label, describe(error), seconds_left)
            return seconds_left > 0

        result = Retrying(retry=retry_if_exception(should_retry), wait=_BACKOFF, sleep=self._sleep)(operation)
        self._failing_since = None
        return result

    def _seconds_left(self) -> float:
        limit = math.inf if self._failing_since is None else self._failing_since + RETRY_SECONDS
        return max(limit, self._extended_until) - time.monotonic()

    def _sleep(self, seconds: float) -> None:
        current_cancellation().check()
        time.sleep(max(0, min(seconds, self._seconds_left())))


def is_transient(error: BaseException) -> bool:
    """Whether `error` is temporary, so that the object store operation that raised it is worth retrying."""
    chain = list(_chain(error))
    if any(isinstance(cause, ssl.SSLCertVerificationError) for cause in chain):
        return False
    return any(_is_transient(cause) for cause in chain)


def describe(error: BaseException) -> str:
    """Return the message of an error, without its errno and its final period."""
    return (getattr(error, "strerror", None) or str(error) or type(error).__name__).rstrip(".")


def _is_transient(error: BaseException) -> bool:
    if any(base.__name__ in _TRANSIENT_CLASSES for base in type(error).__mro__):
        return True
    response = getattr(error, "response", None)
    if isinstance(response, dict):  # botocore
        codes = [
            response.get("ResponseMetadata", {}).get("HTTPStatusCode"),
            response.get("Error", {}).get("Code"),
        ]
    else:  # Azure, gcsfs, aiohttp
        codes = [vars(error).get(name) for name in ("status_code", "error_code", "code", "status")]
    return any(code in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES for code in codes)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its causes: libraries translate errors, and a failed cleanup hides them."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


class StoreError(CheckpointError):
    """An object store rejected a request or did not respond."""


class FileStatus(NamedTuple):
    """The size of a stored file in bytes, and when it was written."""

    size: int
    modified: datetime


class ObjectStore:
    """Reads and writes the files under an object store URL, `address`, given by the manifest's `field`.

    Every method retries transient errors, and raises StoreError.
    """

    def __init__(self, address: str, field: str = "spec.checkpoint.path") -> None:
        self.address = address.rstrip("/")
        self.label = f"{field} {self.address}"
        self.retries = Retries()
        self._is_s3 = self.address.startswith(_S3)
        try:
            self._files, self._root = _connect(self.address)
        except (ImportError, ValueError) as error:
            if not is_store_url(self.address):
                raise StoreError(
                    f"{self.label}: {error}; run pip install '.[local]' in a checkout of BackupSync"
                ) from error
            raise StoreError(
                f"{self.label}: {error}; install the package s3fs for s3://, gcsfs for gs://, or adlfs for "
                "az://; a job without spec.training.optimizer can list it in spec.program.requirements"
            ) from error
        except Exception as error:
            raise StoreError(f"{self.label}: cannot be reached: {error}; {_REMEDY}") from error

    def names(self, folder: str = "") -> list[str]:
        """Return the sorted relative paths of all files under `folder`; only "" if the URL is a file."""
        keys = self._run("cannot be listed", partial(self._find, self._key(folder)))
        return [name[len(self._root) + 1 :] for name in sorted(keys) if not name.endswith("/")]

    def read(self, name: str, most: int | None = None) -> bytes:
        """Return a file's contents or its first `most` bytes; empty if the file does not exist."""
        return self._run(f"{name} cannot be read", partial(self._read, self._key(name), most))

    def status(self, name: str) -> FileStatus | None:
        """Return a file's size in bytes and its modification time, or None if it does not exist."""
        return self._run(f"{name} cannot be read", partial(self._status, self._key(name)))

    def write(self, name: str, data: bytes) -> None:
        """Write a small file, replacing any existing one."""
        self._run(f"{name} cannot be written", lambda: self._files.pipe_file(self._new_key(name), data))

    def create(self, name: str, data: bytes) -> bool:
        """Write a small file unless it exists, and return whether it was written.

        If a write succeeds but its response is lost, the retry finds the name taken. The content then shows
        who wrote it, so competing writers must each write different `data`.
        """
        before = self.read(name)
        if self._run(f"{name} cannot be created", partial(self._create, name, data)):
            return True
        return before != data and self.read(name) == data

    def upload(self, file: Path, name: str) -> None:
        """Upload a file. S3 and Azure get a few parts at a time, which limits the memory use."""
        from fsspec.callbacks import Callback  # noqa: PLC0415 -- the operator has none

        cancellation = current_cancellation()  # fsspec reports the progress on a thread of its own
        progress = Callback(hooks={"cancel": lambda *_, **__: cancellation.check()})

        def put() -> None:
            parts = {"chunksize": max(_PART_BYTES, file.stat().st_size // _MOST_PARTS + 1)}
            options = parts if self._is_s3 else {}
            self._files.put_file(str(file), self._new_key(name), callback=progress, **options)

        self._run(f"{name} cannot be written", put)

    def download(self, name: str, file: Path) -> None:
        """Download one consistent version of a file, even if it is replaced meanwhile."""
        self._run(f"{name} cannot be downloaded".strip(), partial(self._download, self._key(name), str(file)))

    def copy(self, name: str, other: str) -> None:
        """Copy the file `name` to `other` within the store, and wait until the copy is complete."""
        self._run(f"{other} cannot be written", partial(self._copy, self._key(name), self._key(other)))

    def remove(self, *names: str) -> None:
        """Delete files in the given order, ignoring those that do not exist."""
        for name in names:
            self._run(f"{name} cannot be deleted", partial(self._remove, self._key(name)))

    def _find(self, key: str) -> list[str]:
        if not self._is_s3:
            return list(self._files.find(key))
        # Without `prefix`, s3fs asks for the key itself if nothing is below it: outside a policy on KEY/*.
        bucket, path, _ = self._files.split_path(key)
        try:
            keys = list(self._files.find(bucket, prefix=f"{path}/" if path else ""))
        except PermissionError:  # credentials may allow to read one file, and no listing
            if self._is_file(key):
                return [key]
            raise
        return [key] if not keys and self._is_file(key) else keys

    def _is_file(self, key: str) -> bool:
        with suppress(FileNotFoundError, PermissionError):
            return key == self._root and self._files.info(key)["type"] == "file"
        return False

    def _read(self, key: str, most: int | None) -> bytes:
        try:
            return bytes(self._files.cat_file(key, end=most))
        except FileNotFoundError:
            return b""
        except PermissionError:  # S3 answers 403 for a missing key if the whole bucket may not be listed
            if key in self._find(key.rpartition("/")[0]):
                raise
            return b""

    def _status(self, key: str) -> FileStatus | None:
        with suppress(FileNotFoundError):
            return FileStatus(self._files.size(key), self._files.modified(key))
        return None

    def _create(self, name: str, data: bytes) -> bool:
        try:
            with self._files.open(self._new_key(name), "xb") as file:
                file.write(data)
        except OSError as error:
            # s3fs raises FileExistsError only for Amazon's own wording of a failed condition.
            if isinstance(error, FileExistsError) or "PreconditionFailed" in str(error.__cause__):
                return False
            raise
        return True

    def _download(self, key: str, file: str) -> None:
        if self._is_s3:  # one request reads one version; s3fs would combine ranges of different versions
            self._files.get_file(key, file, max_concurrency=1)
            return
        version = self._version(key)
        try:
            self._files.get_file(key, file)
        finally:  # a replacement can also make the download fail, for example with a range beyond the end
            if self._version(key) != version:
                raise TransientError("the file was replaced while it was being read")

    def _version(self, key: str) -> dict[str, Any]:
        info = self._files.info(key)
        return {field: value for field, value in info.items() if field.lower() in _VERSION_FIELDS}

    def _copy(self, source: str, target: str) -> None:
        self._files.cp_file(source, target)
        deadline = time.monotonic() + _COPY_SECONDS
        while not self._is_s3 and not self._is_copied(source, target):
            if time.monotonic() > deadline:
                raise OSError(f"the store has not finished copying it after {_COPY_SECONDS:.0f} s")
            time.sleep(_COPY_POLL_SECONDS)

    def _is_copied(self, source: str, target: str) -> bool:
        """Whether a copy is complete: some stores only start it, and finish it in the background."""
        if hasattr(self._files, "service_client"):
            return _is_copied_in_azure(self._files, target)
        size = self._files.size(source)
        with suppress(FileNotFoundError):
            if self._files.size(target) != size:
                return False
            return not size or self._read(target, _COMPARED_BYTES) == self._read(source, _COMPARED_BYTES)
        return False

    def _remove(self, key: str) -> None:
        with suppress(FileNotFoundError):
            self._files.rm_file(key)

    def _key(self, name: str) -> str:
        return f"{self._root}/{name}" if name else self._root

    def _new_key(self, name: str) -> str:
        key = self._key(name)
        if not self._files.async_impl:  # object stores have no folders, and would make a bucket
            self._files.makedirs(key.rpartition("/")[0], exist_ok=True)
        return key

    def _run(self, failure: str, operation: Callable[[], _Result]) -> _Result:
        try:
            return self.retries.run(operation, f"{self.label}: {failure}")
        except WriteCancelled:
            raise
        except Exception as error:  # each store's library has its own error types
            remedy = _TRANSIENT_REMEDY if is_transient(error) else _REMEDIES.get(type(error), _REMEDY)
            raise StoreError(f"{self.label}: {failure}: {describe(error)}; {remedy}") from error


def _is_copied_in_azure(files: Any, target: str) -> bool:
    """Ask Azure whether a copy is complete, as adlfs hides that. Raises TransientError if it has failed."""
    from fsspec.asyn import sync  # noqa: PLC0415 -- the operator has none

    container, blob, _ = files.split_path(target)
    copy = sync(files.loop, files.service_client.get_blob_client(container, blob).get_blob_properties).copy
    if copy.status in ("failed", "aborted"):
        raise TransientError(f"the store reports the copy as {copy.status}: {copy.status_description}")
    return bool(copy.status != "pending")


def _connect(address: str) -> tuple[Any, str]:
    import fsspec  # noqa: PLC0415 -- the operator has none

    if not is_store_url(address):
        return fsspec.filesystem("file"), str(Path(address).absolute())
    options: dict[str, Any] = {"use_listings_cache": False, "skip_instance_cache": True}
    if address.startswith(_AZURE):
        azure_settings = fsspec.config.apply_config(fsspec.get_filesystem_class("abfs"), {})
        options["max_concurrency"] = int(azure_settings.get("max_concurrency", _AZURE_BLOCKS_AT_ONCE))
    if not address.startswith(_S3):
        files, root = fsspec.core.url_to_fs(address, **options)
        return files, root
    # botocore repeats a single request, so that one failed part does not restart a large upload.
    user_settings = fsspec.config.conf.get("s3", {})
    retries = {"mode": "standard", "total_max_attempts": 3}
    options["config_kwargs"] = {"retries": retries, **user_settings.get("config_kwargs", {})}
    options["max_concurrency"] = int(user_settings.get("max_concurrency", _PARTS_AT_ONCE))
    files, root = fsspec.core.url_to_fs(address, **options)
    files.retries = 1  # s3fs would resume a broken download in whichever version the file has by then
    return files, root
