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
from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import suggest_field_at, template_of
from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId
from backupsync_operator import render
from backupsync_operator.controller.checkpoint_claims import explain_refusal
from backupsync_operator.controller.child_objects import MAX_REJECTION_LENGTH, rejection
from backupsync_operator.k8s.api import AlreadyExists, Api, Invalid, Object
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import CLAIMS, kind_of
from backupsync_operator.render import JobContext
from backupsync_operator.status.writer import JobRecord

Step = str | int
_UNKNOWN: Final = re.compile(r'unknown field "((?:[^"\\]|\\.)*)"')
_INDEX: Final = re.compile(r"\[(\d+)\]")
_CLAIM: Final = "spec.checkpoint.volumeClaimTemplate"
_NO_DRY_RUN: Final = "does not support dry run"
"""A webhook with side effects refuses a dry run. That is a pass: all fields have been validated by then."""

_log = logging.getLogger(__name__)


def unknown_fields(message: str) -> list[str]:
    """Return the paths of the unknown fields in a strict decoding error."""
    return _UNKNOWN.findall(message) if "strict decoding error" in message else []


def template_path(path: str, body: Any, template: Any) -> list[Step] | None:
    """Return the keys and indices in the user's `template` of the field at `path` in the rendered `body`.

    `path` is such as `spec.containers[0].name`. Returns None if the operator added the field.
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


def _describe_unknown_field(template_field: str, steps: Sequence[Step], kind: str) -> str:
    """Describe the unknown field at `steps` below `template_field`; `kind` is such as PodSpec."""
    path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in steps)
    part, *below = [step for step in steps if isinstance(step, str)]
    suggestion = suggest_field_at(below, "ObjectMeta" if part == "metadata" else kind) if below else ""
    remedy = f"did you mean `{suggestion}`?" if suggestion else "remove it or correct its name"
    return f"{template_field}{path}: this cluster's API server does not know this field; {remedy}"


def _walk(path: str, body: Any) -> Iterator[tuple[Step, Any]]:
    """Yield each key or index of a `path` such as `spec.containers[0]`, with its value in `body`."""
    while path:
        if index := _INDEX.match(path):
            step: Step = int(index[1])
            path = path[index.end() :]
        else:
            path = path.removeprefix(".")
            # Keys may contain dots.
            keys = [key for key in body if path == key or path.startswith((f"{key}.", f"{key}["))]
            if not keys:
                return
            key = max(keys, key=len)
            step = key
            path = path[len(key) :]
        body = body[step]
        yield step, body


def _template_index(items: list[Any], item_value: Any, index: int) -> int | None:
    # Match by content first, because the operator inserts its own items among the user's.
    if item_value in items:
        return items.index(item_value)
    if isinstance(item_value, Mapping) and "name" in item_value:
        names = [item.get("name") for item in items if isinstance(item, Mapping)]
        return names.index(item_value["name"]) if item_value["name"] in names else None
    return index if index < len(items) else None


async def refusals(
    api: Api, cache: InformerCache, record: JobRecord, context: JobContext, replicas: Sequence[ReplicaId]
) -> tuple[Rejection, ...]:
    """Dry-run the checkpoint PVC and one pod per role, unless they have passed since the last edit."""
    first_by_part: dict[str, ReplicaId | None] = {r.role: r for r in reversed(replicas)}
    if names.claim_name(context.name) not in cache.children(CLAIMS, record.key):
        first_by_part["claim"] = None
    bodies: dict[str, Object] = {}
    for part, replica in first_by_part.items():
        if part in record.validated:
            continue
        body = render.claim(context) if replica is None else render.pod(context, replica)
        if body:
            bodies[part] = body
    steps = (_dry_run(api, context, first_by_part[part], body) for part, body in bodies.items())
    results = dict(zip(bodies, await asyncio.gather(*steps, return_exceptions=True), strict=True))
    record.validated |= {part for part, result in results.items() if result is None}
    for result in results.values():
        if isinstance(result, BaseException):
            raise result
    return tuple(result for result in results.values() if isinstance(result, Rejection))


async def _dry_run(
    api: Api, context: JobContext, replica: ReplicaId | None, body: Object
) -> Rejection | None:
    try:
        await api.create(kind_of(body), context.namespace, body, dry_run=True)
    except AlreadyExists:  # its owner is checked when it is actually created
        return None
    except Invalid as error:
        unknown = unknown_fields(str(error))
        if not unknown:
            refusal = explain_refusal(error, context) if replica is None else error
            return None if _NO_DRY_RUN in str(error) else rejection(refusal, replica)
        if problems := dict.fromkeys(_user_field_errors(context, replica, body, unknown)):
            message = "; ".join(problems)[:MAX_REJECTION_LENGTH]
            return Rejection(replica=replica, reason=reasons.INVALID, message=message)
        fields = ", ".join(unknown)
        _log.warning(
            "job %s: this cluster does not support the fields %s, so they are dropped", context.name, fields
        )
    return None


def _user_field_errors(
    context: JobContext, replica: ReplicaId | None, body: Object, unknown: Iterable[str]
) -> Iterator[str]:
    """Yield a message for each `unknown` path that the user's template has; `replica` is None for the PVC."""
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
        # A field that the operator has added is no error, because an older cluster may drop it.
        if steps is not None:
            yield _describe_unknown_field(template_field, steps, kind)
