"""Entry point of `python -m backupsync_worker`, configured by the BACKUPSYNC_WORKER variable."""

from backupsync.runtime.import_path import standard_library_first

if __name__ == "__main__":
    standard_library_first()
    from backupsync.errors import BackupSyncError
    from backupsync.protocol.launch_config import WorkerLaunch, from_environment
    from backupsync.runtime import process
    from backupsync.runtime.crash_output import list_no_modules
    from backupsync.runtime.exit_codes import Exit
    from backupsync.runtime.working_directory import enter_working_directory, warn_of_lost_files
    from backupsync_worker.runtime.signals_and_restart import StartupState, with_next_start

    try:
        launch = from_environment(WorkerLaunch)
        if launch.rendezvous:  # a DDP job
            process.begin(Exit.RESTART, tune_allocator=False)
            from backupsync_worker.ddp.launch import launcher

            process.end(launcher.main(enter_working_directory(launch)))
        process.begin(Exit.SUCCESS)
        origin = StartupState.here()
        launch = enter_working_directory(with_next_start(launch))
    except BackupSyncError as error:
        process.refuse("worker", error)
    from backupsync_worker.main import main  # imported late because it loads torch

    list_no_modules()
    code = main(launch)
    if code == Exit.RESTART and launch.restart_in_place == "exec":
        code = origin.restart(launch.start + 1)
    warn_of_lost_files(launch)
    process.end(code)
