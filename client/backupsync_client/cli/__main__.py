"""`python -m backupsync_client.cli`."""

from backupsync_client.cli import main

main()
