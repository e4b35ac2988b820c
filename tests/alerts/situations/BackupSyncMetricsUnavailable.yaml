- when: every question fails
  series:
    'backupsync_job_condition{@job,type="MetricsAvailable",status="Unknown"}': 0x10 1x80
    'backupsync_metrics_query_errors_total{@job,reason="PrometheusTimeout"}': 0+1x90
  at:
    15m: []
    22m:
      - of: '@job'
        summary: The operator has no usable worker metrics for team/digits
- when: it asks no more, since the job is suspended
  series:
    'backupsync_job_condition{@job,type="MetricsAvailable",status="Unknown"}': 1x100
    'backupsync_metrics_query_errors_total{@job,reason="PrometheusTimeout"}': 0+1x4 4x96
  at: {22m: [], 40m: []}
- when: the operator has no Prometheus to ask
  series:
    'backupsync_job_condition{@job,type="MetricsAvailable",status="Unknown"}': 1x80
  at: {30m: []}
- when: one question in ten fails
  series:
    'backupsync_job_condition{@job,type="MetricsAvailable",status="Unknown"}': '0x80'
    'backupsync_job_condition{@job,type="MetricsAvailable",status="True"}': 1x80
    'backupsync_metrics_query_errors_total{@job,reason="PrometheusTimeout"}': 0+0.1x80
  at: {30m: []}
