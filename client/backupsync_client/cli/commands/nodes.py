"""`backupsync nodes`."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import groupby
from typing import Annotated

import typer

from backupsync.errors import BackupSyncError
from backupsync.runtime.logs import printable
from backupsync_client.cli.backend import CommandResult
from backupsync_client.cli.backend_selection import with_cluster
from backupsync_client.cli.cluster_backend import ClusterBackend
from backupsync_client.cli.options import Output, OutputOption
from backupsync_client.cli.output import print_message, print_result
from backupsync_client.cluster import Client, Suspicion


@with_cluster
def nodes(
    target: ClusterBackend,
    clear: Annotated[
        str | None,
        typer.Option(metavar="NODE", help="Stop suspecting this node, until a job has new evidence."),
    ] = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """List the nodes that are suspected of being slow or faulty, or clear one.

    New pods of all jobs prefer other nodes until the suspicion expires. The operator keeps the list in its
    Lease. If you may not list the Leases of all namespaces, pass the operator's namespace.
    """
    with target.client() as client:
        result = _list(client) if clear is None else _clear(client, clear)
    print_result(result, output)


def _list(client: Client) -> CommandResult:
    suspicions = client.suspected_nodes()
    note = "" if suspicions else "no node is suspected"
    return CommandResult(text=list(_lines(suspicions)), data=suspicions, note=note)


def _clear(client: Client, node: str) -> CommandResult:
    print_message(f"using context {client.context}")
    cleared = client.clear_node(node)
    if not cleared:
        others = ", ".join(dict.fromkeys(suspicion.node for suspicion in client.suspected_nodes()))
        hint = f"the suspected nodes are {others}" if others else "no node is"
        raise BackupSyncError(f"--clear {printable(node)}: this node is not suspected; {hint}")
    return CommandResult(text=[f"node {node}: cleared; new pods no longer avoid it"], data=cleared)


def _lines(suspicions: Sequence[Suspicion]) -> Iterator[str]:
    for node, group in groupby(suspicions, key=lambda suspicion: suspicion.node):
        findings = list(group)
        yield f"{node}: suspected until {_time(max(finding.expires for finding in findings))}"
        for finding in findings:
            evidence = finding.evidence or "a worker was slow"
            yield printable(f"  {_time(finding.found)}  {finding.job}: {evidence}")


def _time(moment: datetime) -> str:
    return f"{moment:%Y-%m-%d %H:%M} UTC"
