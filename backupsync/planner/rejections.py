"""Classifies the messages with which the API server refuses to create an object.

It gives the reason Forbidden both to a rejection that waiting resolves and to one that needs an edit, so only
the text tells them apart. `Rejection` offers the results as properties, and no other module reads that text.
"""

import re
from typing import Final, Literal, NamedTuple

from backupsync.spec.quantities import is_quantity, parse_quantity

EXCEEDED_QUOTA: Final = "exceeded quota"
_AMOUNTS: Final = re.compile(r"requested: (?P<requested>\S+), used: (?P<used>\S+), limited: (?P<limited>\S+)")
"""The amounts in an "exceeded quota" message, each in the form `limits.cpu=2,pods=1`."""
_NEEDS_AN_EDIT: Final = re.compile(
    "|".join(
        (
            r"failed quota: .* must specify",
            r"insufficient quota to (match these scopes|consume)",
            r"(minimum|maximum) \S+ usage per",  # LimitRange
            r"max limit to request ratio per",
            r"violates PodSecurity",
            r"unable to validate against any security context constraint",  # OpenShift
            r"denied (the )?request",  # an admission webhook or policy
            r"no PriorityClass with name",
            r'RuntimeClass ".*" not found',
            r'serviceaccount "(?!default").*" not found',  # a new namespace gets `default` within seconds
        )
    )
)


class QuotaRefusal(NamedTuple):
    """A ResourceQuota's refusal of an object."""

    summary: str
    """The part of the message that names the ResourceQuota, such as `exceeded quota: team`."""
    fits_after_deletion: bool
    """Whether the pod would fit once one like it is deleted, which it would not under a lowered quota."""
    can_never_fit: bool
    """Whether the object alone needs more than the quota allows for the whole namespace."""


def parse_quota_refusal(message: str) -> QuotaRefusal | None:
    """Parse the API server's "exceeded quota" error; return None for any other message."""
    if EXCEEDED_QUOTA not in message:
        return None
    return QuotaRefusal(
        summary=summarize_quota_refusal(message),
        fits_after_deletion=not _exceeds_limit(message, "used"),
        can_never_fit=_exceeds_limit(message, "requested"),
    )


def summarize_quota_refusal(message: str) -> str:
    """Shorten the message of an exceeded quota to the part that names the quota."""
    _, _, details = message.partition(EXCEEDED_QUOTA)
    quota_name, _, _ = details.partition(",")
    return EXCEEDED_QUOTA + quota_name


def is_held_by_any_pod(message: str) -> bool:
    """Whether the API server's error is about quota that any pod uses, such as pods or CPU, and not GPUs."""
    amounts = _AMOUNTS.search(message)
    if amounts is None:
        return False
    return all("/" not in name.removeprefix("count/") for name in _by_resource(amounts["limited"]))


def needs_an_edit(message: str) -> bool:
    """Whether a Forbidden error of the API server is permanent, so that retrying without edits is futile."""
    if (quota := parse_quota_refusal(message)) is not None:
        return quota.can_never_fit
    return _NEEDS_AN_EDIT.search(message) is not None


def _exceeds_limit(message: str, amount: Literal["requested", "used"]) -> bool:
    amounts = _AMOUNTS.search(message)
    if amounts is None:
        return False
    limits = _by_resource(amounts["limited"])
    values = _by_resource(amounts[amount])
    return any(parse_quantity(values.get(name, 0)) > parse_quantity(limits[name]) for name in limits)


def _by_resource(amounts: str) -> dict[str, str]:
    pairs = re.findall(r"([^,=]+)=([^,=]+)", amounts)
    return {name: amount for name, amount in pairs if is_quantity(amount)}  # the message may have been cut
