"""Reads the job of `run` and `submit` from a manifest, or builds it from a script and its command line."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer
import yaml

from backupsync.errors import BackupSyncError
from backupsync.spec import ManifestError, SkipPolicy
from backupsync.spec.job import API_VERSION, KIND
from backupsync.spec.overrides import Override, Overrides
from backupsync.spec.validation import read_text
from backupsync_client.cli.help import HelpCommand
from backupsync_client.cli.options import NameOption, SetOption, parse_overrides

_MAX_NAME_LENGTH: Final = 45

DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Print the job's manifest, and start nothing.")]


def is_script(file: Path | str) -> bool:
    """Whether a file given to `run` or `submit` is a script (it ends in .py), rather than a manifest."""
    return str(file).endswith(".py")


class ScriptCommand(HelpCommand):
    """A command that stops parsing options at a script, as `python` and `torchrun` do."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, treating everything from a script onward as positional."""
        position = self._first_positional(args)
        if position < len(args) and args[position] != "--":
            is_module = bool({"-m", "--module"} & set(args[:position]))
            if is_script(args[position]) or is_module:
                args = [*args[:position], "--", *args[position:]]
        return super().parse_args(ctx, args)

    def _first_positional(self, args: list[str]) -> int:
        options = [p for p in self.params if p.param_type_name == "option"]
        with_value = {name for p in options if not getattr(p, "is_flag", False) for name in p.opts}
        position = 0
        while position < len(args) and args[position].startswith("-") and args[position] != "--":
            position += 2 if args[position] in with_value else 1
        return position


class JobSource(NamedTuple):
    """A manifest file or a script, with the changes that the command line makes to its job."""

    file: Path
    argv: list[str]
    changes: Overrides
    is_module: bool = False
    env: Sequence[str] = ()
    """The environment variables given with `--env`, each as NAME=VALUE or as NAME alone."""

    @property
    def is_script(self) -> bool:
        """Whether the file is a script or a module, not a manifest."""
        return self.is_module or is_script(self.file)

    def enables(self, field: str) -> bool:
        """Whether the command line sets this field of `spec.program` to true."""
        values = {setting.path: setting.value for setting in self.changes.settings}
        return values.get(("spec", "program", field)) is True

    @property
    def manifest(self) -> Path:
        """The manifest's path. A script has only its name, so that paths start at the working directory."""
        return Path(self.file.name) if self.is_script else self.file

    @property
    def command_line(self) -> str:
        """The arguments of `backupsync run` or `submit` that describe this job, for suggested commands."""
        options = self.changes.as_options + "".join(
            f" --env {shlex.quote(variable)}" for variable in self.env
        )
        if not self.is_script:
            return f"{self.file}{options}"
        module_flag = ["-m"] if self.is_module else []
        words = [*module_flag, str(self.file), *self.argv]
        return f"{options} {shlex.join(words)}".lstrip()

    def text(self, **sections: Any) -> str:
        """Return the manifest before any override. A script's is generated, with `sections` in its spec."""
        if not self.is_script:
            return read_text(self.file, ManifestError)
        kind = "module" if self.is_module else "script"
        program = {kind: self.file.as_posix(), "ddp": True} | ({"argv": self.argv} if self.argv else {})
        spec = {"program": program, "aggregation": {"workers": 1}} | sections
        name = job_name_of(Path(f"{self.file}.py") if self.is_module else self.file)
        return to_yaml({"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name}, "spec": spec})


class JobOptions(NamedTuple):
    """The arguments and options with which both `run` and `submit` describe a job."""

    file: Annotated[
        Path,
        typer.Argument(
            metavar="JOB.yaml|SCRIPT.py",
            help="A BackupSyncJob manifest, or a torchrun script. A script runs in DDP mode, and the job is "
            "named after it. A script that calls backupsync.join() needs a manifest.",
        ),
    ]
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ARGUMENTS",
            help="The script's own arguments. Everything after SCRIPT.py is passed to it.",
        ),
    ] = None
    workers: Annotated[
        int | None,
        typer.Option(
            "--workers",
            metavar="N",
            help="Number of gradients that each step averages, like the world size under DDP. In DDP mode "
            "it is the minimum, and the script runs on N+B workers. (default: 1 for a script)",
        ),
    ] = None
    backup_workers: Annotated[
        int | None,
        typer.Option(
            "--backup-workers",
            metavar="B",
            help="Number of extra workers. No step waits for the B slowest; in DDP mode, up to B may skip a "
            "backward pass. (default: 0 for a script)",
        ),
    ] = None
    shards: Annotated[
        int | None,
        typer.Option("--shards", metavar="S", help="With a manifest, the number of parameter server shards."),
    ] = None
    ddp: Annotated[
        bool,
        typer.Option(
            "--ddp",
            help="Run a manifest's script in DDP mode, as an unchanged torchrun script. SCRIPT.py and -m "
            "always run in that mode.",
        ),
    ] = False
    module: Annotated[
        bool,
        typer.Option("--module", "-m", help="Run a module instead of SCRIPT.py: -m package.train."),
    ] = False
    script_resumes: Annotated[
        bool,
        typer.Option(
            "--script-resumes",
            help="In DDP mode, declare that the script resumes from its own checkpoints. All workers are "
            "then restarted when one is lost.",
        ),
    ] = False
    script_saves_on_sigterm: Annotated[
        bool,
        typer.Option(
            "--script-saves-on-sigterm",
            help="With --script-resumes, declare that the script saves a checkpoint when it gets SIGTERM. On "
            "a cluster, the job then leaves a node that is about to be removed.",
        ),
    ] = False
    script_shuffles: Annotated[
        bool,
        typer.Option(
            "--script-shuffles",
            help="In DDP mode, declare that each rank's batches are a random sample of all data. A slow rank "
            "may then skip without a DistributedSampler that shuffles.",
        ),
    ] = False
    hang_timeout: Annotated[
        int | None,
        typer.Option(
            "--hang-timeout",
            metavar="SECONDS",
            help="In DDP mode, how long ranks may wait for a stuck rank. Then the job fails, or restarts "
            "with --script-resumes. Allow for your longest evaluation or save. (default: no limit)",
        ),
    ] = None
    skip_policy: Annotated[
        SkipPolicy | None,
        typer.Option(
            "--skip-policy",
            metavar="Throughput|IterationTime",
            case_sensitive=False,
            help="In DDP mode, which late workers may skip a backward pass. Throughput skips only for a "
            "slow machine, and only if that lowers the time per trained example. IterationTime lets any "
            "late worker skip, also one with a costly batch. (default: Throughput)",
        ),
    ] = None
    name: NameOption = None
    settings: SetOption = None
    env: Annotated[
        list[str] | None,
        typer.Option(
            "--env",
            metavar="NAME=VALUE",
            help="Set an environment variable for your code; can be repeated. NAME alone passes on this "
            "shell's value. On a cluster, the values are stored in a Secret.",
        ),
    ] = None

    def source(self, processes: int | None = None) -> JobSource:
        """Return the manifest or script with its overrides. Raises BackupSyncError if options conflict."""
        file = self.file
        source = JobSource(file, self.arguments or [], self._changes(processes), self.module, self.env or ())
        if source.argv and not source.is_script:
            raise BackupSyncError(
                f"unexpected extra argument {source.argv[0]!r}: only a script (.py) takes arguments; for a "
                "manifest, put them in spec.program.argv"
            )
        if self.module and re.search(r"^\.|/|\.(py|yaml)$", str(file)):
            raise BackupSyncError(f"-m {file}: is a path; omit -m, or name a module such as package.train")
        if source.is_script and self.shards not in (None, 1):
            raise BackupSyncError(
                f"--shards {self.shards}: a script runs in DDP mode, which has no parameter server to shard; "
                "omit the option"
            )
        if self.script_saves_on_sigterm and source.is_script and not source.enables("resumes"):
            raise BackupSyncError(
                "--script-saves-on-sigterm: needs a script that resumes from its checkpoints; add "
                "--script-resumes"
            )
        return source

    def _changes(self, processes: int | None) -> Overrides:
        fields = {
            "--ddp": ("program.ddp", self.ddp or None),
            "--script-resumes": ("program.resumes", self.script_resumes or None),
            "--script-saves-on-sigterm": ("program.savesOnSigterm", self.script_saves_on_sigterm or None),
            "--script-shuffles": ("program.shuffles", self.script_shuffles or None),
            "--hang-timeout": ("runPolicy.hangTimeoutSeconds", self.hang_timeout),
            "--workers": ("aggregation.workers", self.workers),
            "--backup-workers": ("aggregation.backupWorkers", self.backup_workers),
            "--skip-policy": ("aggregation.skipPolicy", self.skip_policy and self.skip_policy.value),
            "--shards": ("aggregation.shards", self.shards),
            "--processes": ("worker.processes", processes),
        }
        given = [
            Override.of(field, value)._replace(option=option if value is True else f"{option} {value}")
            for option, (field, value) in fields.items()
            if value is not None
        ]
        return parse_overrides(self.settings, self.name, given)


def job_name_of(script: Path) -> str:
    """Return a valid job name for a script, such as run-clm for run_clm.py."""
    words = re.findall(r"[a-z0-9]+", script.stem.lower())
    return "-".join(words)[:_MAX_NAME_LENGTH].rstrip("-") or "job"


class _Dumper(yaml.SafeDumper):
    """Writes strings so that kubectl and `load_yaml` both read them back as strings."""

    def ignore_aliases(self, data: Any) -> bool:  # noqa: ARG002
        return True

    def represent_text(self, text: str) -> yaml.ScalarNode:
        # PyYAML would leave 3e-4 and y unquoted, which other parsers read as a number and a boolean.
        ambiguous = re.fullmatch(r"[-+]?[\d.][\w.+-]*|[yYnN]", text)
        style = None
        if "\n" in text:
            style = "|"
        elif ambiguous:
            style = '"'
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _Dumper.represent_text)


def to_yaml(*documents: dict[str, Any]) -> str:
    """Return Kubernetes objects as one YAML text."""
    return yaml.dump_all(documents, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000)
