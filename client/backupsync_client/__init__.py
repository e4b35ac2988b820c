"""What people run at their desks: the command line, the local engine, the client of a cluster, pictures.

It stands on `backupsync`, the contract; no image holds it. Programs import its packages through the contract,
as in `from backupsync.cluster import Client`.
"""

import backupsync  # noqa: F401 -- from here on former names are found
