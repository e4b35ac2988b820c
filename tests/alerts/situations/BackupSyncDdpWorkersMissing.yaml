- when: one worker never connects
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x60
    'backupsync_ddp_saved_seconds{@aggregator}': '0x60'
  at:
    14m: []
    17m:
      - {of: "@job", summary: team/digits is waiting for some of its workers}
- when: the workers connect after ten minutes
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x20 0x40
    'backupsync_ddp_saved_seconds{@aggregator}': '0x60'
  at: {9m: [], 20m: []}
- when: a worker waits for a node
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x60
    'backupsync_ddp_saved_seconds{@aggregator}': '0x60'
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 1x60
  at: {20m: []}
- when: it is not a DDP job
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x60
  at: {20m: []}
- when: some ranks of an observed job train without connecting
  series:
    'backupsync_aggregator_phase{@observed,phase="Joining"}': 1x60
    'backupsync_ddp_saved_seconds{@observed}': 0x60
  at: {20m: []}
