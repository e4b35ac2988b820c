"""The user-side tools: the CLI, the local backend, the Kubernetes client, the simulator and plots.

No container image includes this package. Programs import it through `backupsync`, as in `from
backupsync.cluster import Client`.
"""
