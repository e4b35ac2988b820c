"""The default security contexts of all pods that the operator and the client create.

They satisfy the `restricted` Pod Security level. OpenShift assigns user and group IDs from a range per
namespace and rejects all others, so pods for OpenShift set none.
"""

from collections.abc import Mapping
from typing import Any, Final

USER: Final = 65532
"""uid and gid of the images' user (the nonroot user of distroless images)."""


def pod_security(given: Mapping[str, Any], *, openshift: bool) -> dict[str, Any]:
    """Return a pod's security context `given`, with defaults for `fsGroup` and its change policy added."""
    group = {} if openshift else {"fsGroup": USER}
    return {**group, "fsGroupChangePolicy": "OnRootMismatch", **given}


def without_fs_group(security: Mapping[str, Any]) -> dict[str, Any]:
    """Turn `fsGroup` into a supplemental group, so that the kubelet changes no volume's permissions."""
    result = {key: value for key, value in security.items() if key != "fsGroup"}
    groups = result.get("supplementalGroups") or []
    group = security.get("fsGroup") or USER
    if isinstance(groups, list) and group not in groups:  # the API server explains a malformed field better
        result["supplementalGroups"] = [*groups, group]
    return result


def container_security(
    given: Mapping[str, Any], pod: Mapping[str, Any], *, openshift: bool
) -> dict[str, Any]:
    """Add restrictive defaults to a container's security context, unless they conflict with it or `pod`."""
    defaults: dict[str, Any] = {
        "runAsNonRoot": True,
        **({} if openshift else {"runAsUser": USER, "runAsGroup": USER}),
        "seccompProfile": {"type": "RuntimeDefault"},
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    if not given.get("privileged"):  # the API rejects this combination
        defaults["allowPrivilegeEscalation"] = False
    if {**pod, **given}.get("runAsUser") == 0:
        del defaults["runAsNonRoot"]
    not_set_by_pod = {key: value for key, value in defaults.items() if key not in pod}
    return {**not_set_by_pod, **given}
