"""Whether waiting can resolve a rejection. The API server gives the reason Forbidden for both kinds."""

import re
from typing import Final, Literal

from backupsync import reasons
from backupsync.lifecycle.types import Rejection
from backupsync.spec.quantities import parse_quantity

EXCEEDED_QUOTA: Final = "exceeded quota"
_AMOUNTS: Final = re.compile(r"requested: (?P<requested>\S+), used: (?P<used>\S+), limited: (?P<limited>\S+)")
"""The amounts of the exceeded resources, each in the form `limits.cpu=2,pods=1`."""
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


def is_permanent(rejection: Rejection) -> bool:
    """Whether only a change of the manifest, or of the cluster's rules, can resolve a rejection."""
    if rejection.reason != reasons.FORBIDDEN:
        return rejection.reason in (reasons.INVALID, reasons.CLAIM_DIFFERS)
    if EXCEEDED_QUOTA in rejection.message:
        return _exceeds_limit(rejection.message, "requested")
    return _NEEDS_AN_EDIT.search(rejection.message) is not None


def without_details(refusal: str) -> str:
    """Shorten the message of an exceeded quota to the part that names the quota."""
    _, _, details = refusal.partition(EXCEEDED_QUOTA)
    quota_name, _, _ = details.partition(",")
    return EXCEEDED_QUOTA + quota_name


def fits_after_deletion(refusal: str) -> bool:
    """Whether a pod that a quota has refused fits once a pod like it is deleted.

    It does not if the quota was lowered below what the namespace already uses.
    """
    return EXCEEDED_QUOTA in refusal and not _exceeds_limit(refusal, "used")


def _exceeds_limit(message: str, amount: Literal["requested", "used"]) -> bool:
    """Whether this amount alone is more than the quota allows for the whole namespace."""
    amounts = _AMOUNTS.search(message)
    if amounts is None:
        return False
    limits = _by_resource(amounts["limited"])
    values = _by_resource(amounts[amount])
    return any(parse_quantity(values.get(name, 0)) > parse_quantity(limits[name]) for name in limits)


def _by_resource(amounts: str) -> dict[str, str]:
    return dict(re.findall(r"([^,=]+)=([^,=]+)", amounts))
