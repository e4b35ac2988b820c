"""The Python client for BackupSyncJobs on Kubernetes, which needs the extra `cluster`."""

from backupsync_client.cluster import *  # noqa: F403
from backupsync_client.cluster import __all__  # noqa: F401
