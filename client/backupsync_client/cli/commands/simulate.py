"""`backupsync simulate`."""

from backupsync.errors import BackupSyncError
from backupsync_client.cli.commands.simulate_options import ClusterOptions, SimulationOptions
from backupsync_client.cli.options import option_group


@option_group("options", SimulationOptions)
@option_group("cluster", ClusterOptions)
def simulate(options: SimulationOptions, cluster: ClusterOptions) -> None:
    """Simulate slow workers (stragglers) and compare ways to detect them.

    Ranks BackupSync's two straggler rules and baseline rules from other systems by the time that the jobs
    take. With --nodes or the scenario cluster, shows instead what the operator achieves where room is scarce.
    The simulation is deterministic, trains no model, and needs no cluster.
    """
    if sum(map(bool, (options.scenarios, options.profile, options.trace))) > 1:
        raise BackupSyncError(
            "scenario names, --profile and --trace are mutually exclusive: each of them sets the simulated "
            "step times; pass only one"
        )
    cluster.check()
    from backupsync_client.cli.commands.simulate_run import run  # noqa: PLC0415 -- it needs numpy

    run(options, cluster)
