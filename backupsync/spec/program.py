"""The `program` section: the training code, and the kind of job that runs it."""

import re
from typing import Any, Self

from pydantic import Field, field_validator, model_validator

from backupsync.spec import features
from backupsync.spec.retired import UPGRADE_STEP
from backupsync.spec.validation import SpecModel

_VERSION = r"(===?|[<>]=?|[~!]=) *[\w.*+-]+"
_REQUIREMENT = re.compile(
    rf"[A-Za-z0-9][\w.-]*(\[[\w, .-]+\])? *({_VERSION}( *, *{_VERSION})*|@ *[^\s;]+)?( *;.+)?"
    r"|(\.{0,2}/|[a-z][a-z+]*://)\S+"
)
"""A pip requirement: a name with optional extras, versions or URL, and markers; or a path or URL alone."""
_OBJECT_NAME = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*$"
"""The name of a Kubernetes object, which is a DNS subdomain (RFC 1123)."""


class ArchiveSpec(SpecModel):
    """A project that `backupsync submit` has packed as a tar.gz file."""

    sha256: str = Field(pattern=r"^[0-9a-f]{64}$", max_length=64)
    """The archive's SHA-256. Pods unpack no other archive."""
    config_map: str | None = Field(default=None, min_length=1, max_length=253)
    """The ConfigMap that holds the archive as `project.tar.gz`. Without it, the job waits until `submit` has
    uploaded the archive to a PersistentVolumeClaim."""


class ProgramSpec(SpecModel):
    """The training code: a Program class that workers import, or a script with its own training loop."""

    entrypoint: str | None = Field(
        default=None, max_length=512, pattern=r"^[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*$"
    )
    """A Program as `module:Class`, importable from the manifest's directory, `configMap` or the image."""
    script: str | None = Field(default=None, min_length=1, max_length=4096)
    """Path of a Python script with its own training loop. It is relative to the manifest or, on a cluster, to
    the worker's working directory. Without ddp, the script calls `backupsync.join()`."""
    module: str | None = Field(default=None, max_length=512, pattern=r"^\w[\w-]*(\.\w[\w-]*)*$")
    """With ddp, a module such as `package.train` to run instead of a script, like `python -m`."""
    ddp: bool | None = None
    """Runs a DistributedDataParallel script unchanged, as torchrun would on N + b nodes. Up to b late workers
    skip their backward pass, and there is no parameter server."""
    resumes: bool | None = None
    """With ddp, declares that the script resumes from its own checkpoints when it is started again. The ranks
    then restart after a failure, and to replace a slow worker. On a cluster, they must share a volume."""
    saves_on_sigterm: bool | None = None
    """With resumes, declares that the script saves a checkpoint when it gets SIGTERM, so that stopping it
    loses nothing. The job then leaves a node that has a termination notice, and Karpenter may evict it."""
    shuffles: bool | None = None
    """With ddp, declares that each rank's batches are a random sample of all data. Without it, a slow rank
    skips backward passes only if the training loader's sampler is seen to shuffle across the ranks."""
    chief: bool | None = None
    """No longer supported: true is refused, with the upgrade step."""
    config_map: str | None = Field(default=None, max_length=253, pattern=_OBJECT_NAME)
    """On a cluster, the name of the ConfigMap with the code, in lower-case letters, digits, dashes and dots.
    Create it with `kubectl create configmap NAME --from-file=train.py`. It is mounted at /program, the
    working directory of the workers. Without it, the code must come from `backupsync submit`, the workers'
    image or a volume of their template. A local run ignores it."""
    args: dict[str, Any] = {}
    """Keyword arguments for the Program class. A script reads them from `session.args`."""
    argv: list[str] | None = None
    """Command-line arguments (`sys.argv[1:]`) for the script or the Program's module, such as `["--lr",
    "0.1"]`. They do not pass through a shell."""
    requirements: list[str] | None = None
    """On a cluster, packages that pip installs when a worker's pod starts, such as
    `["transformers==4.57.1", "peft"]`. The image's torch is kept. In an address, `${NAME}` stands for a
    variable of the worker, such as a password from a Secret. A local run installs nothing."""
    archive: ArchiveSpec | None = None
    """Set by `backupsync submit` for a project that does not fit into a ConfigMap as separate files. It is
    unpacked at /program in the pods that run the code. A local run ignores it."""

    @property
    def target(self) -> str | None:
        """The script or the module that runs as `__main__`; None if the code is a class (`entrypoint`)."""
        return self.script or self.module

    @field_validator("requirements", mode="before")
    @classmethod
    def _pip_requirements(cls, given: Any) -> Any:
        if isinstance(given, str):
            raise ValueError('must be a list with one string for each package, such as ["timm", "peft"]')  # noqa: TRY004 -- pydantic's
        for item in given if isinstance(given, list) else ():
            if not (isinstance(item, str) and _REQUIREMENT.fullmatch(item)):
                raise ValueError(
                    f'{item!r} is not a requirement such as "peft>=0.15"; list each package by itself, and '
                    "set pip's options as variables, such as PIP_INDEX_URL, in the worker's template"
                )
        return given

    @field_validator("argv", mode="before")
    @classmethod
    def _strings(cls, given: Any) -> Any:
        if isinstance(given, str):
            raise ValueError('must be a list with one string for each argument, such as ["--lr", "0.1"]')  # noqa: TRY004 -- pydantic's
        for item in given if isinstance(given, list) else ():
            if not isinstance(item, str):
                raise ValueError(f"every argument must be a string, and {item!r} is not: put it in quotes")  # noqa: TRY004
        return given

    @model_validator(mode="after")
    def _entrypoint_or_script(self) -> Self:
        if not self.ddp and self.module is None and (self.entrypoint is None) == (self.script is None):
            raise ValueError("set exactly one of entrypoint (module:Class) and script (path)")
        return self

    @model_validator(mode="after")
    def _script_or_module(self) -> Self:
        if self.ddp and (self.entrypoint is not None or (self.script is None) == (self.module is None)):
            raise ValueError("with ddp, set exactly one of script (path) and module, and no entrypoint")
        return self

    @model_validator(mode="after")
    def _is_supported(self) -> Self:
        if self.chief:
            raise ValueError(UPGRADE_STEP)
        if self.module is not None and not self.ddp:
            raise ValueError("module requires ddp: set ddp to true, or set script instead")
        return self

    @model_validator(mode="after")
    def _features_combine(self) -> Self:
        features.check_section("program", self)
        return self
