"""The details that `explain --all` shows, for jobs that a test has built by hand."""

from backupsync_client.cluster.explain import status_details
from backupsync_client.explain import detail_lines, explain_status
from backupsync_client.local.progress.details import stored_details


def cluster_status_lines(job, now, leases=None):
    return list(explain_status(status_details(job, now, leases)))


def local_lines(manifest, status):
    return detail_lines(stored_details(manifest, status, pid=1, manifest="job.yaml"))
