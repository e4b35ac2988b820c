- when: no update for ten minutes
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 0+5x10 50x50
  at:
    5m: []
    14m: []
    17m:
      - of: '@aggregator'
        labels: {phase: Training}
        summary: team/digits is not making progress
- when: an iteration takes two minutes, so ten of silence are nothing
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
    'backupsync_window_iteration_seconds{@aggregator,quantile="0.99"}': 120x60
  at: {17m: [], 29m: []}
- when: slow iterations as well stall at some time
  interval: 5m
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
    'backupsync_window_iteration_seconds{@aggregator,quantile="0.99"}': 120x60
  at:
    1h55m: []
    2h10m:
      - of: '@aggregator'
        labels: {phase: Training}
        summary: team/digits is not making progress
- when: it is only suspended
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': '0x60'
    'backupsync_aggregator_phase{@aggregator,phase="Suspended"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
  at: {17m: [], 29m: []}
- when: the aggregator began five minutes ago
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': _x40 1x10
    'backupsync_iteration{@aggregator}': _x40 0x10
  at: {25m: []}
- when: iterations were quick until they stopped
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 0x30 1x60
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x30 0x60
    'backupsync_iteration{@aggregator}': 50x90
    'backupsync_window_iteration_seconds{@aggregator,quantile="0.99"}': 0.5x90
  at:
    20m: []
    25m: []
    27m:
      - of: '@aggregator'
        labels: {phase: Training}
        summary: team/digits is not making progress
- when: ten minutes have only just passed
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
  at: {10m: [], 10m30s: []}
- when: a quarter of an hour is usual for an iteration
  interval: 5m
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
    'backupsync_window_iteration_seconds{@aggregator,quantile="0.99"}': 900x60
  at: {3h: [], 5h: []}
- when: workers are missing, which is told by another alert
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
    'backupsync_workers{@aggregator,state="Live"}': 2x60
    'backupsync_required_gradients{@aggregator}': 3x60
  at: {17m: [], 29m: []}
- when: all workers are there
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
    'backupsync_workers{@aggregator,state="Live"}': 4x60
    'backupsync_required_gradients{@aggregator}': 3x60
  at:
    17m:
      - of: '@aggregator'
        labels: {phase: Training}
        summary: team/digits is not making progress
- when: the script of a DDP job may evaluate for an hour, but not for two
  interval: 5m
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_iteration{@aggregator}': 50x60
    'backupsync_ddp_saved_seconds{@aggregator}': '0x60'
  at:
    1h: []
    2h10m:
      - of: '@aggregator'
        labels: {phase: Training}
        summary: team/digits is not making progress
- when: it trains with fewer than N workers, and then hangs
  series:
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x80
    'backupsync_iteration{@aggregator}': 0+1x40 40x40
    'backupsync_workers{@aggregator,state="Live"}': 2x80
    'backupsync_required_gradients{@aggregator}': 4x80
    'backupsync_job_condition{@job,type="Ready",status="True"}': 1x80
  at:
    19m: []
    35m:
      - of: '@aggregator'
        labels: {phase: Training}
        summary: team/digits is not making progress
