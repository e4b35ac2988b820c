"""`backupsync.run`: a local job, called from a script or a notebook."""

from backupsync_client.calling.caller import JobFailed, run

__all__ = ["JobFailed", "run"]
