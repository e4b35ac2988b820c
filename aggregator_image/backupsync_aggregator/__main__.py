"""Runs one aggregator, configured by the environment variable BACKUPSYNC_AGGREGATOR."""

from backupsync.runtime.import_path import standard_library_first

if __name__ == "__main__":
    standard_library_first()
    from backupsync.errors import BackupSyncError
    from backupsync.protocol.launch_config import AggregatorLaunch, from_environment
    from backupsync.runtime import process
    from backupsync.runtime.crash_output import list_no_modules

    process.begin()
    try:
        launch = from_environment(AggregatorLaunch)
    except BackupSyncError as error:
        process.refuse("aggregator", error)
    from backupsync_aggregator.main import main  # imported late because it loads torch

    list_no_modules()
    process.end(main(launch))
