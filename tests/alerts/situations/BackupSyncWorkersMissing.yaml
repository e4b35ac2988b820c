- when: two of four are left, and three are needed
  series:
    'backupsync_workers{@aggregator,state="Live"}': 4x4 2x56
    'backupsync_workers{@aggregator,state="Lost"}': 0x4 2x56
    'backupsync_required_gradients{@aggregator}': 3x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
  at:
    8m: []
    13m:
      - labels: {namespace: team, job_name: digits, pod: digits-aggregator-1}
        summary: team/digits has 2 live workers, fewer than N
- when: only the spare one is missing
  series:
    'backupsync_workers{@aggregator,state="Live"}': 3x60
    'backupsync_required_gradients{@aggregator}': 3x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
  at: {20m: []}
- when: the job is being suspended, and its workers go
  series:
    'backupsync_workers{@aggregator,state="Live"}': '0x60'
    'backupsync_required_gradients{@aggregator}': 3x60
    'backupsync_aggregator_phase{@aggregator,phase="Suspended"}': 1x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': '0x60'
  at: {20m: []}
- when: an autoscaler makes room for two more
  series:
    'backupsync_workers{@aggregator,state="Live"}': 2x60
    'backupsync_required_gradients{@aggregator}': 4x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 2x60
  at: {20m: []}
- when: one waits for room, and another crashes
  series:
    'backupsync_workers{@aggregator,state="Live"}': 2x60
    'backupsync_required_gradients{@aggregator}': 4x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 1x60
  at:
    13m:
      - labels: {namespace: team, job_name: digits, pod: digits-aggregator-1}
        summary: team/digits has 2 live workers, fewer than N
- when: the workers cannot join because a shard is missing
  series:
    'backupsync_workers{@aggregator,state="Live"}': '0x60'
    'backupsync_required_gradients{@aggregator}': 3x60
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x60
    'backupsync_shard_state{@aggregator,shard="1",state="Missing"}': 1x60
  at: {20m: []}
- when: only rank 0 of a DDP job still runs the end of its script
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_workers{@aggregator,state="Live"}': 1x60
    'backupsync_required_gradients{@aggregator}': 3x60
    'backupsync_ddp_saved_seconds{@aggregator}': '0x60'
  at: {20m: []}
- when: a shard is lost too, but another has taken over
  series:
    'backupsync_workers{@aggregator,state="Live"}': 2x60
    'backupsync_required_gradients{@aggregator}': 4x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_shard_state{@aggregator,shard="1",state="Lost"}': 1x60
  at:
    13m:
      - labels: {namespace: team, job_name: digits, pod: digits-aggregator-1}
        summary: team/digits has 2 live workers, fewer than N
- when: the others compute the mini-batches of the missing workers, until fewer than the minimum are left
  series:
    'backupsync_workers{@aggregator,state="Live"}': 2x40 1x40
    'backupsync_required_gradients{@aggregator}': 4x80
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x80
    'backupsync_job_condition{@job,type="Ready",status="True"}': 1x40 0x40
  at:
    19m: []
    35m:
      - labels: {namespace: team, job_name: digits, pod: digits-aggregator-1}
        summary: team/digits has 1 live workers, fewer than N
