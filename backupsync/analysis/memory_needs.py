"""The memory that a job's aggregator and shards need on a cluster, and the texts that state it."""

import re
from collections.abc import Mapping
from typing import Any, Final, Literal, Self

from msgspec import Struct

from backupsync.spec import JobSpec
from backupsync.spec.pods import list_at, value_at
from backupsync.spec.quantities import is_quantity, parse_quantity

ServerRole = Literal["aggregator", "shard"]
MEBIBYTE: Final = 1 << 20
# The operator reads these in the termination messages of other versions, so their words must stay.
_AGGREGATOR_NEEDS: Final = "the aggregator needs {}Mi of memory"
_SHARDS_NEED: Final = ", and each of the {} shards needs {}Mi"
_DESCRIPTION: Final = re.compile(f"{_AGGREGATOR_NEEDS}(?:{_SHARDS_NEED})?".replace("{}", r"(\d+)"))


def server_template(spec: JobSpec, role: ServerRole) -> dict[str, Any] | None:
    """Return the manifest's pod template for the aggregator or the shards; None if it has none."""
    section = spec.aggregator if role == "aggregator" else spec.shard
    return None if section is None else section.template


class ContainerMemory(Struct, frozen=True):
    """A container's memory request and limit, as Kubernetes quantities. One that is not set is empty."""

    request: str = ""
    limit: str = ""

    @classmethod
    def of(cls, pod: Mapping[str, Any] | None, container_name: str) -> Self:
        """Read a container's memory from a pod or a template, with the fallbacks of Kubernetes."""
        spec = value_at(pod, "spec")
        containers = list_at(spec, "containers")
        container = next((entry for entry in containers if value_at(entry, "name") == container_name), None)

        def amount(kind: str) -> str:
            path = ("resources", kind, "memory")
            return str(value_at(container, *path) or value_at(spec, *path) or "")

        return cls(request=amount("requests") or amount("limits"), limit=amount("limits"))

    @classmethod
    def in_spec(cls, spec: JobSpec, role: ServerRole) -> Self:
        """Read the memory request and limit from the job's pod template for the aggregator or the shards."""
        return cls.of(server_template(spec, role), role)

    def covers(self, mebibytes: int) -> bool:
        """Whether the memory request is at least `mebibytes`. The limit cannot be below the request."""
        # A local job ignores its templates, so they may hold anything.
        return is_quantity(self.request) and parse_quantity(self.request) >= mebibytes * MEBIBYTE

    def describe(self) -> str:
        """Return a phrase such as "a request of 256Mi and no limit"."""
        request = f"a request of {self.request}" if self.request else "no request"
        limit = f"a limit of {self.limit}" if self.limit else "no limit"
        return f"{request} and {limit}"


class MemoryNeeds(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The memory that a job's aggregator and each of its shards need as their request and limit."""

    aggregator_mebibytes: int
    shard_mebibytes: int = 0
    shards: int = 0
    is_tiny: bool = False
    """Whether the model adds so little to the base memory that too low a request deserves no warning."""

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Parse the memory needs that `describe` wrote into a termination message; None if there are none."""
        match = _DESCRIPTION.search(text)
        if match is None:
            return None
        aggregator, shards, shard = map(int, match.groups(default="0"))
        return cls(aggregator_mebibytes=aggregator, shard_mebibytes=shard, shards=shards)

    @property
    def by_role(self) -> dict[ServerRole, int]:
        """The mebibytes of memory needed by the aggregator and, if the job has shards, by each shard."""
        if not self.shards:
            return {"aggregator": self.aggregator_mebibytes}
        return {"aggregator": self.aggregator_mebibytes, "shard": self.shard_mebibytes}

    def describe(self) -> str:
        """Return a sentence such as "the aggregator needs 512Mi of memory".

        Operators of other versions parse it, so its wording must stay.
        """
        text = _AGGREGATOR_NEEDS.format(self.aggregator_mebibytes)
        if self.shards:
            text += _SHARDS_NEED.format(self.shards, self.shard_mebibytes)
        return text

    def manifest_lines(self) -> list[str]:
        """Return YAML lines for `spec`. They set the limit too, as a LimitRange's default may be lower."""
        lines = []
        for role, mebibytes in self.by_role.items():
            memory = f"{{memory: {mebibytes}Mi}}"
            container = f"{{name: {role}, resources: {{requests: {memory}, limits: {memory}}}}}"
            lines.append(f"{role}: {{template: {{spec: {{containers: [{container}]}}}}}}")
        return lines
