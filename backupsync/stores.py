"""Object stores, by fsspec: the files below one address such as `s3://bucket/run`.

Credentials and the endpoint come from the environment, in the way of the store's own library.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeGuard

from backupsync.errors import CheckpointError

_ADDRESS: Final = re.compile(r"([a-z][a-z0-9]*)://(.+)")
_REMEDIES: Final[dict[type, str]] = {
    PermissionError: "check the credentials in the environment, and what they may do there",
    FileNotFoundError: "check the address: the bucket has to exist",
}
_REMEDY: Final = "check the endpoint and the credentials in the environment, and that the store has room"


class StoreError(CheckpointError):
    """A store refuses, or does not answer."""


def is_address(place: str | None) -> TypeGuard[str]:
    """Whether a place is in a store, and not on a disk."""
    return place is not None and "://" in place


def address_problem(address: str) -> str:
    """Return what is wrong with an address, and the remedy; empty for nothing. No password is repeated."""
    if re.search(r"://[^/]*:[^/]*@|\?", address):
        return "holds a password or a query, which every status would show: put that into the environment"
    found = _ADDRESS.fullmatch(address)
    if found is None or not found[2].strip("/") or "::" in address or ".." in address.split("/"):
        return f"{address} is no plain address: write it as in s3://BUCKET/FOLDER"
    if found[1] in ("memory", "file", "local"):
        return f"{address} is in no store: write a directory as a plain path"
    return ""


class ObjectStore:
    """The files below `address`, which the user has said in `field`. Every method raises StoreError."""

    def __init__(self, address: str, field: str = "spec.checkpoint.path") -> None:
        self.address = address.rstrip("/")
        self.said = f"{field} {self.address}"
        try:
            self._files, self._root = _connect(self.address)
        except (ImportError, ValueError) as error:
            raise StoreError(
                f"{self.said}: {error}; s3:// needs the package s3fs, gs:// gcsfs, az:// adlfs"
            ) from error
        except Exception as error:
            raise StoreError(f"{self.said}: cannot be reached: {error}; {_REMEDY}") from error

    def names(self, folder: str = "") -> list[str]:
        """Return all files in or below a folder, by their paths from the address."""
        with self._doing("cannot be listed"):
            found = sorted(self._files.find(self._key(folder)))
        return [name[len(self._root) + 1 :] for name in found if not name.endswith("/")]

    def read(self, name: str, most: int | None = None) -> bytes:
        """Return a file, or its first bytes; nothing where there is none."""
        with self._doing(f"{name} cannot be read"), suppress(FileNotFoundError):
            return bytes(self._files.cat_file(self._key(name), end=most))
        return b""

    def write(self, name: str, data: bytes) -> None:
        """Write a small file."""
        with self._doing(f"{name} cannot be written"):
            self._files.pipe_file(self._new_key(name), data)

    def create(self, name: str, data: bytes) -> bool:
        """Write a small file unless there is one; return whether that was done."""
        with self._doing(f"{name} cannot be created"), suppress(FileExistsError):
            try:
                with self._files.open(self._new_key(name), "xb") as file:
                    file.write(data)
            except OSError as error:
                # s3fs knows a failed condition only in Amazon's own words.
                if re.search("PreconditionFailed|ConditionalRequestConflict", str(error.__cause__)):
                    return False
                raise
            return True
        return False

    def upload(self, file: Path, name: str) -> None:
        """Copy a file there."""
        with self._doing(f"{name} cannot be written"):
            self._files.put_file(str(file), self._new_key(name))

    def download(self, name: str, file: Path) -> None:
        """Copy a file here."""
        with self._doing(f"{name} cannot be fetched".strip()):
            self._files.get_file(self._key(name), str(file))

    def copy(self, name: str, other: str) -> None:
        """Copy a file within the store."""
        with self._doing(f"{other} cannot be written"):
            self._files.cp_file(self._key(name), self._key(other))

    def remove(self, *names: str) -> None:
        """Delete files, in this order."""
        for name in names:
            with self._doing(f"{name} cannot be deleted"), suppress(FileNotFoundError):
                self._files.rm_file(self._key(name))

    def _key(self, name: str) -> str:
        return f"{self._root}/{name}" if name else self._root

    def _new_key(self, name: str) -> str:
        key = self._key(name)
        if not self._files.async_impl:  # object stores have no folders, and would make a bucket
            self._files.makedirs(key.rpartition("/")[0], exist_ok=True)
        return key

    @contextmanager
    def _doing(self, what: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # each store's library has its own
            why = getattr(error, "strerror", None) or str(error) or type(error).__name__
            remedy = _REMEDIES.get(type(error), _REMEDY)
            raise StoreError(f"{self.said}: {what}: {why.rstrip('.')}; {remedy}") from error


def _connect(address: str) -> tuple[Any, str]:
    import fsspec  # noqa: PLC0415 -- the operator has none

    if not is_address(address):
        return fsspec.filesystem("file"), str(Path(address).absolute())
    options: dict[str, Any] = {"use_listings_cache": False, "skip_instance_cache": True}
    if address.startswith("s3"):  # s3fs tries five times, and botocore would do so for each of them
        own = fsspec.config.conf.get("s3", {}).get("config_kwargs", {})
        options["config_kwargs"] = {"retries": {"total_max_attempts": 1}, **own}
    files, root = fsspec.core.url_to_fs(address, **options)
    return files, root
