"""Leader election with a Lease.

The client library's election has no term, writes local time as UTC, and cannot create its Lease (kubernetes
37). The term is `leaseTransitions`: it rises with every acquisition, even by the same holder, and a new Lease
starts at the Unix time, so that deleting the Lease never lowers it.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync_operator.clock import loop_time
from backupsync_operator.k8s.api import (
    AlreadyExists,
    Api,
    ApiError,
    Conflict,
    Invalid,
    NotFound,
    Object,
    Transient,
)
from backupsync_operator.k8s.kinds import LEASES

RETRY_FRACTION: Final = 1 / 7
"""The interval between tries, as a fraction of the Lease's duration (client-go: 2 s of 15 s)."""
DEADLINE_FRACTION: Final = 2 / 3
"""The time without a renewal after which the leader gives up, likewise (client-go: 10 s of 15 s)."""
REQUEST_FRACTION: Final = 1 / 6
"""The request timeout, likewise. A dead connection is closed in time to retry on a new one, so the election
needs its own `Api`, whose connection pool nothing else uses.
"""

_LABELS: Final = {"app.kubernetes.io/name": "backupsync"}
"""The labels of the operator's leader election Lease, by which clients find it."""

_log = logging.getLogger(__name__)


class LeaseLost(BackupSyncError):  # noqa: N818 -- a state
    """Another operator is or may be the leader, so this process must exit immediately."""


class LeaderElector:
    """Acquires and renews the Lease that makes this process the only active operator.

    `Operator` creates one, and awaits `acquire`, `hold` and `release` in that order on its asyncio loop. It
    may act on jobs only between `acquire` and the end of `hold`. Another holder's expiry is timed on this
    process's own clock, so the nodes' clocks need not agree.
    """

    def __init__(
        self, api: Api, namespace: str, name: str, identity: str, seconds: float, pause: float | None = None
    ) -> None:
        self._api = api
        self._namespace = namespace
        self._name = name
        self._identity = identity
        self._lease_seconds = seconds
        self._retry_seconds = seconds * RETRY_FRACTION if pause is None else pause
        self._held: Object | None = None
        self._seen: tuple[Any, float] = (None, 0.0)
        """Another holder's name, term and renewal, and the loop's time at which they were first seen."""
        self.renewed_at = 0.0
        """The loop's time at which this process last acquired or renewed the Lease."""
        self.own_annotations: Callable[[], Mapping[str, str | None]] = dict
        """Returns the annotations to write with each renewal. A value of None removes one."""
        self._annotations_refused = False
        self._renewal_requested = asyncio.Event()

    @property
    def term(self) -> int:
        """The election term, which rises with each new leader; 0 unless this process is the leader."""
        return 0 if self._held is None else int(self._held["spec"]["leaseTransitions"])

    @property
    def annotations(self) -> Mapping[str, str]:
        """The annotations of the Lease as of its last renewal; none unless this process is the leader."""
        return {} if self._held is None else self._held["metadata"].get("annotations") or {}

    def renew_now(self) -> None:
        """Bring the next renewal forward, so that a change of `own_annotations` is stored at once."""
        self._renewal_requested.set()

    async def acquire(self) -> int:
        """Wait until this process is the leader and return its term, which exceeds all earlier ones."""
        while not await self._try_acquire():  # noqa: ASYNC110 -- no local event signals a free Lease
            await asyncio.sleep(self._retry_seconds)
        lease = f"{self._namespace}/{self._name}"
        _log.info("lease %s: %s is now the leader (election term %s)", lease, self._identity, self.term)
        return self.term

    async def hold(self) -> None:
        """Keep renewing the Lease until cancelled. Raises LeaseLost if that fails for too long."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._retry_seconds):
                    await self._renewal_requested.wait()
            self._renewal_requested.clear()
            seconds_left = self.renewed_at + self._lease_seconds * DEADLINE_FRACTION - loop_time()
            try:
                async with asyncio.timeout(max(0.0, seconds_left)):
                    await self._renew()
            except TimeoutError:
                self._held = None
                message = f"lease {self._name}: not renewed in time, so another operator may be the leader"
                raise LeaseLost(message) from None

    async def release(self) -> None:
        """Release the Lease, if the API server is reachable, so that a standby takes over immediately."""
        if self._held is None:
            return
        try:
            with suppress(LeaseLost):
                await self._release()
        finally:
            self._held = None

    async def _release(self) -> None:
        released = {"holderIdentity": "", "leaseDurationSeconds": 1, "renewTime": _now()}
        for _ in range(2):  # the retry uses a new connection, and may succeed after a 401
            body = self._updated(released, annotate=not self._annotations_refused)
            try:
                await self._with_timeout(self._api.replace(LEASES, self._namespace, body))
            except Conflict as error:  # a client has annotated it since the last renewal
                await self._reread(error)
                continue
            except ApiError as error:
                _log.warning("could not release the leader election Lease %s: %s", self._name, error)
                if isinstance(error, Transient):
                    continue
            return

    async def _try_acquire(self) -> bool:
        try:
            lease = await self._with_timeout(self._api.read(LEASES, self._namespace, self._name))
        except NotFound:
            return await self._take(None, int(time.time()))
        except ApiError as error:
            _log.warning("could not read the leader election Lease %s: %s", self._name, error)
            return False
        spec = lease.get("spec") or {}
        if not self._check_expiry(spec):
            return False
        # An empty Lease that was created in advance also starts at the Unix time.
        return await self._take(lease, int(spec.get("leaseTransitions") or int(time.time())) + 1)

    def _check_expiry(self, spec: Object) -> bool:
        holder = spec.get("holderIdentity")
        if not holder or holder == self._identity:  # free, or held by this pod before a restart
            return True
        now = loop_time()
        record = (holder, spec.get("leaseTransitions"), spec.get("renewTime"))
        if record != self._seen[0]:
            self._seen = (record, now)
        return now > self._seen[1] + float(spec.get("leaseDurationSeconds") or self._lease_seconds)

    async def _take(self, lease: Object | None, transitions: int) -> bool:
        sent_at = loop_time()
        spec = {
            "holderIdentity": self._identity,
            "leaseDurationSeconds": max(1, round(self._lease_seconds)),
            "acquireTime": _now(),
            "renewTime": _now(),
            "leaseTransitions": transitions,
        }
        base = lease or {"apiVersion": LEASES.api_version, "kind": "Lease", "metadata": {"name": self._name}}
        labels = {**(base["metadata"].get("labels") or {}), **_LABELS}
        body = {**base, "metadata": {**base["metadata"], "labels": labels}, "spec": spec}
        write = self._api.create if lease is None else self._api.replace
        try:
            self._held = await self._with_timeout(write(LEASES, self._namespace, body))
        except (AlreadyExists, Conflict):
            return False  # another operator acquired it first
        except ApiError as error:
            _log.warning("could not acquire the leader election Lease %s: %s", self._name, error)
            return False
        self.renewed_at = sent_at
        return True

    async def _renew(self) -> None:
        """Retry until the Lease is renewed. Raises LeaseLost if another operator has taken over."""
        refusal: Invalid | None = None
        while True:
            sent_at = loop_time()
            body = self._updated({"renewTime": _now()}, annotate=refusal is None)
            try:
                self._held = await self._with_timeout(self._api.replace(LEASES, self._namespace, body))
            except (Conflict, NotFound) as error:
                await self._reread(error)
            except ApiError as error:
                if isinstance(error, Invalid) and body["metadata"]["annotations"] != self.annotations:
                    refusal = error  # a policy that forbids the annotations must not cost the leadership
                    continue
                _log.warning("could not renew the leader election Lease %s, retrying: %s", self._name, error)
                await asyncio.sleep(min(1.0, self._retry_seconds))
            else:
                self.renewed_at = sent_at
                self._note_refusal(refusal)
                return

    def _updated(self, spec: Object, *, annotate: bool) -> Object:
        """Return a copy of the held Lease with `spec` changed, and with `own_annotations` if `annotate`."""
        assert self._held is not None
        merged = {**self.annotations, **(self.own_annotations() if annotate else {})}
        annotations = {key: value for key, value in merged.items() if value is not None}
        metadata = {**self._held["metadata"], "annotations": annotations}
        return {**self._held, "metadata": metadata, "spec": {**self._held["spec"], **spec}}

    def _note_refusal(self, refusal: Invalid | None) -> None:
        if refusal is not None and not self._annotations_refused:
            _log.warning(
                "could not annotate the Lease %s, so suspected nodes are not listed, and are remembered only "
                "until the operator restarts: %s",
                self._name,
                refusal,
            )
        self._annotations_refused = refusal is not None

    async def _with_timeout(self, request: Coroutine[Any, Any, Object]) -> Object:
        seconds = self._lease_seconds * REQUEST_FRACTION
        try:
            async with asyncio.timeout(seconds):
                return await request
        except TimeoutError:
            raise Transient(0, "NoAnswer", f"no response within {seconds:.1f} s") from None

    async def _reread(self, cause: ApiError) -> None:
        """After a conflict, as from a lost response, raise LeaseLost unless the Lease is still ours."""
        assert self._held is not None
        try:
            lease = await self._with_timeout(self._api.find(LEASES, self._namespace, self._name))
        except ApiError:
            return
        spec = lease.get("spec") or {}
        ours = self._held["spec"]
        if any(spec.get(field) != ours[field] for field in ("holderIdentity", "leaseTransitions")):
            holder = spec.get("holderIdentity") or "nobody"
            self._held = None
            raise LeaseLost(f"lease {self._name} is now held by {holder} ({cause})")
        self._held = lease


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
