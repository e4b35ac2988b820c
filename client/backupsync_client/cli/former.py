"""Functions that the command line of the first version offered; `backupsync.former` leads here."""

from collections.abc import Iterable

from backupsync_client.cli.answers import give
from backupsync_client.cli.cluster_jobs import Cluster
from backupsync_client.cli.jobs import reasons
from backupsync_client.cli.local_jobs import Local
from backupsync_client.cli.options import Output

Target = Local | Cluster


def print_reasons(job: str, lines: Iterable[str], *, as_json: bool) -> None:
    """Print why a job stands as it does."""
    give(reasons(job, list(lines)), Output.JSON if as_json else Output.TEXT)
