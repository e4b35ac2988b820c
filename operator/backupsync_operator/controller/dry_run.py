"""Validates a job's templates with a server-side dry run before any of its objects is created.

The API server silently drops unknown fields such as `resources.limit`, so one pod per role and the claim are
first submitted with strict validation. Real creations are not strict, so that they never break a running job.
"""

import asyncio
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from backupsync import reasons
from backupsync.kube import names
from backupsync.kube.template_validation import suggest_field_at, template_of
from backupsync.lifecycle.types import JobStatus, Rejection, ReplicaId
from backupsync_operator import render
from backupsync_operator.controller.checkpoint_claims import explain_refusal
from backupsync_operator.controller.child_objects import MAX_REJECTION_LENGTH, rejection
from backupsync_operator.k8s.api import AlreadyExists, Api, Invalid, Object
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import CLAIMS, PODS, kind_of
from backupsync_operator.status.writer import JobRecord

Step = str | int
_UNKNOWN: Final = re.compile(r'unknown field "((?:[^"\\]|\\.)*)"')
_INDEX: Final = re.compile(r"\[(\d+)\]")
_CLAIM: Final = "spec.checkpoint.volumeClaimTemplate"
_NO_DRY_RUN: Final = "does not support dry run"
"""The words in the API server's error when an admission webhook with side effects refuses a dry run. It
counts as a pass, because all fields have been validated by then."""

_log = logging.getLogger(__name__)


def unknown_fields(message: str) -> list[str]:
    """Return the paths of the unknown fields in a strict decoding error."""
    return _UNKNOWN.findall(message) if "strict decoding error" in message else []


def template_path(path: str, body: Any, template: Any) -> list[Step] | None:
    """Find a field of a pod or PVC, `body`, in the user's `template` from which it was rendered.

    `path` is such as `spec.containers[0].name`. Returns the keys and list indices that lead to the field in
    the template, or None if the operator added it. List items are matched by content, because the operator
    inserts its own items among the user's.
    """
    steps: list[Step] = []
    for rendered, item_value in _walk(path, body):
        step: Step | None = rendered
        if isinstance(rendered, int):
            step = _template_index(template, item_value, rendered) if isinstance(template, list) else None
        elif not isinstance(template, Mapping) or rendered not in template:
            step = None
        if step is None:
            return None
        template = template[step]
        steps.append(step)
    return steps


def describe_unknown_field(template_field: str, steps: Sequence[Step], kind: str) -> str:
    """Describe a template's field that the API server does not know, and suggest a correction.

    `template_field` is the template's path in the manifest, `steps` are the keys and list indices from there
    to the field, and `kind` is the type of the template's `spec`, such as PodSpec.
    """
    path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in steps)
    part, *below = [step for step in steps if isinstance(step, str)]
    suggestion = suggest_field_at(below, "ObjectMeta" if part == "metadata" else kind) if below else ""
    remedy = f"did you mean `{suggestion}`?" if suggestion else "remove it or correct its name"
    return f"{template_field}{path}: this cluster's API server does not know this field; {remedy}"


def _walk(path: str, body: Any) -> Iterator[tuple[Step, Any]]:
    """Follow a `path` such as `spec.containers[0]` through `body`; yield each key or index with its value.

    Keys may contain dots.
    """
    while path:
        if index := _INDEX.match(path):
            step: Step = int(index[1])
            path = path[index.end() :]
        else:
            path = path.removeprefix(".")
            keys = [key for key in body if path == key or path.startswith((f"{key}.", f"{key}["))]
            if not keys:
                return
            key = max(keys, key=len)
            step = key
            path = path[len(key) :]
        body = body[step]
        yield step, body


def _template_index(items: list[Any], item_value: Any, index: int) -> int | None:
    """Return the index in a template's list `items` of the item that was rendered at `index`.

    It is matched by its value, else by its name if it has one, else by its index. Returns None if the
    operator has added it.
    """
    if item_value in items:
        return items.index(item_value)
    if isinstance(item_value, Mapping) and "name" in item_value:
        names = [item.get("name") for item in items if isinstance(item, Mapping)]
        return names.index(item_value["name"]) if item_value["name"] in names else None
    return index if index < len(items) else None


class DryRunValidator:
    """Validates a job's pod and PVC templates with server-side dry runs, before its objects are created."""

    def __init__(self, api: Api, store: InformerCache) -> None:
        self._api = api
        self._store = store

    def due(self, record: JobRecord, memory: JobStatus) -> bool:
        """Whether a job's templates should be checked with a dry run: it is Pending and has no pods yet.

        `memory` is the job's status. A running job was validated before, or predates this check.
        """
        return memory.phase == "Pending" and not self._store.owned(PODS, record.key, record.uid)

    async def refused(
        self, record: JobRecord, context: render.JobContext, replicas: Iterable[ReplicaId]
    ) -> tuple[Rejection, ...]:
        """Dry-run the checkpoint PVC and one pod per role, and return the rejections. Raises ApiError.

        A template that has passed is not checked again until the job is edited.
        """
        first_by_part: dict[str, ReplicaId | None] = {r.role: r for r in reversed(list(replicas))}
        if names.claim_name(context.name) not in self._store.children(CLAIMS, record.key):
            first_by_part["claim"] = None
        bodies: dict[str, Object] = {}
        for part, replica in first_by_part.items():
            if part in record.validated:
                continue
            body = render.claim(context) if replica is None else render.pod(context, replica)
            if body:
                bodies[part] = body
        steps = (self._dry_run(context, first_by_part[part], body) for part, body in bodies.items())
        results = dict(zip(bodies, await asyncio.gather(*steps, return_exceptions=True), strict=True))
        record.validated |= {part for part, result in results.items() if result is None}
        for result in results.values():
            if isinstance(result, BaseException):
                raise result
        return tuple(result for result in results.values() if isinstance(result, Rejection))

    async def _dry_run(
        self, context: render.JobContext, replica: ReplicaId | None, body: Object
    ) -> Rejection | None:
        try:
            await self._api.dry_run_create(kind_of(body), context.namespace, body)
        except AlreadyExists:  # its owner is checked when it is actually created
            return None
        except Invalid as error:
            unknown = unknown_fields(str(error))
            if not unknown:
                refusal = explain_refusal(error, context) if replica is None else error
                return None if _NO_DRY_RUN in str(error) else rejection(refusal, replica)
            problems = list(dict.fromkeys(_user_field_errors(context, replica, body, unknown)))
            if problems:
                return Rejection(
                    replica=replica,
                    reason=reasons.INVALID,
                    message="; ".join(problems)[:MAX_REJECTION_LENGTH],
                )
            _log.warning(
                "job %s: this cluster does not support the fields %s, so they are dropped",
                context.name,
                ", ".join(unknown),
            )
        return None


def _user_field_errors(
    context: render.JobContext, replica: ReplicaId | None, body: Object, unknown: Iterable[str]
) -> Iterator[str]:
    """Yield a message for each field that the API server does not know, if the user's template has it.

    `unknown` has the fields' paths in `body`, which is the pod of `replica`, or the PVC if that is None.
    Unknown fields that the operator has added are no error, because an older cluster may drop them.
    """
    template: Mapping[str, Any]
    if replica is None:
        template_field = _CLAIM
        kind = "PersistentVolumeClaimSpec"
        template = context.job.spec.claim_template or {}
    else:
        template_field = f"spec.{replica.role}.template"
        kind = "PodSpec"
        template = template_of(context.job, replica.role)
    for path in unknown:
        steps = template_path(path, body, template)
        if steps is not None:
            yield describe_unknown_field(template_field, steps, kind)
