# BackupSync's alerts as a Prometheus rule file, which `promtool check rules` reads unchanged. The chart wraps it in a
# PrometheusRule and adds a runbook_url, based on alerts.runbookUrl, to each alert. The rules expect the labels from the
# chart's monitors (namespace, job_name, role), and honorLabels for the operator. Severities: critical means act now,
# because every job is at risk; warning means check this job within a day; info needs no action. The chart's
# alerts.severities overrides them. An observed job, which the operator does not run, has a slash in its job_name.
groups:
  - name: backupsync-jobs
    rules:
      - alert: BackupSyncJobStalled
        # No update for ten minutes, or for ten times the p99 iteration time if that is longer. A younger pod has no
        # sample from ten minutes ago and does not fire. Missing workers have their own alert. A DDP job gets two
        # hours, because its script may be evaluating.
        expr: |
          (
            (
              min_over_time(backupsync_aggregator_phase{phase="Training"}[10m]) == 1
              and on (namespace, job_name, pod) (backupsync_iteration == backupsync_iteration offset 10m)
              unless on (namespace, job_name, pod) backupsync_window_iteration_seconds{quantile="0.99"} > 60
              unless on (namespace, job_name, pod) backupsync_ddp_saved_seconds
            )
            or
            (
              min_over_time(backupsync_aggregator_phase{phase="Training"}[2h]) == 1
              and on (namespace, job_name, pod) (backupsync_iteration == backupsync_iteration offset 2h)
              unless on (namespace, job_name, pod) backupsync_window_iteration_seconds{quantile="0.99"} > 720
            )
          )
          unless on (namespace, job_name, pod)
          (
            sum by (namespace, job_name, pod) (backupsync_workers{state="Live"})
            < on (namespace, job_name, pod)
            max by (namespace, job_name, pod) (backupsync_required_gradients)
            unless on (namespace, job_name)
            backupsync_job_condition{type="Ready", status="True"} == 1
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} is not making progress"
          description: >-
            The aggregator reports that it is training, but has applied no update for at least ten minutes and at least
            ten times the p99 iteration time.

      - alert: BackupSyncAggregatorDown
        # Wait ten minutes, because a new node first pulls an image of several gigabytes.
        expr: |
          (
            max by (namespace, job_name) (backupsync_job_condition{type="Accepted", status="True"} == 1)
            unless on (namespace, job_name)
            backupsync_job_condition{type=~"Suspended|Succeeded|Failed", status="True"} == 1
            unless on (namespace, job_name)
            up{role="aggregator"} == 1
            unless on (namespace, job_name)
            backupsync_job_pending_pods{role="aggregator", waits_for="room"} > 0
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has no aggregator that Prometheus can scrape"
          description: >-
            The job should be running and is not waiting for a node, but Prometheus has not reached its aggregator pod
            for ten minutes. Without an aggregator a DDP job skips nothing, and any other job cannot train.

      - alert: BackupSyncWorkersMissing
        # More than b of the N + b workers are missing, so fewer than N are live. Workers that wait for cluster capacity
        # do not count as missing. Training cannot begin without a shard, which has its own alert.
        # A job that is Ready with fewer than N workers redistributes their mini-batches.
        expr: |
          sum by (namespace, job_name, pod) (backupsync_workers{state="Live"})
          < on (namespace, job_name, pod)
          max by (namespace, job_name, pod) (backupsync_required_gradients)
          and on (namespace, job_name, pod)
          backupsync_aggregator_phase{phase=~"Joining|Training|Evaluating"} == 1
          unless on (namespace, job_name, pod)
          backupsync_ddp_saved_seconds
          unless on (namespace, job_name, pod)
          (
            backupsync_shard_state{state=~"Missing|Lost"} > 0
            and on (namespace, job_name, pod)
            backupsync_aggregator_phase{phase="Joining"} == 1
          )
          unless on (namespace, job_name)
          backupsync_job_condition{type="Ready", status="True"} == 1
          unless on (namespace, job_name)
          (
            sum by (namespace, job_name) (backupsync_workers{state="Live"})
            + on (namespace, job_name)
            sum by (namespace, job_name) (backupsync_job_pending_pods{role="worker", waits_for="room"})
            >= on (namespace, job_name)
            max by (namespace, job_name) (backupsync_required_gradients)
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has {{ $value }} live workers, fewer than N"
          description: >-
            More workers are missing than the b backup workers can cover, and have been for ten minutes. Training stops
            below N workers, or below belowQuorum.minimum with the policy Redistribute or Shrink.

      - alert: BackupSyncDdpWorkersMissing
        # A DDP job needs all N + b workers to start. Later, a worker leaves when its script ends, which is no fault.
        # An observed job trains even if some of its ranks never connect.
        expr: |
          max by (namespace, job_name) (
            backupsync_aggregator_phase{phase="Joining", job_name!~".+/.+"} == 1
            and on (namespace, job_name, pod)
            backupsync_ddp_saved_seconds
          )
          unless on (namespace, job_name)
          backupsync_job_pending_pods{role="worker", waits_for="room"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} is waiting for some of its workers"
          description: >-
            For 15 minutes some workers of this DDP job have not connected, and none is waiting for cluster capacity.
            The job needs all N + b workers.

      - alert: BackupSyncDdpWorkerSilent
        # Later than the operator's restart of a job that resumes, and well before NCCL's timeout of ten minutes.
        expr: max by (namespace, job_name, rank) (backupsync_ddp_silent_seconds) > 120
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.rank }} of {{ $labels.namespace }}/{{ $labels.job_name }} is silent"
          description: >-
            For two minutes this worker of a DDP job has sent nothing, while others have. It is frozen or cut off, and
            the others wait for it until their process group times out.

      - alert: BackupSyncDdpJobHanging
        # A rank in the script's code or in a data loader may be evaluating, which is left to BackupSyncJobStalled.
        expr: |
          max by (namespace, job_name, cause) (
            backupsync_ddp_hang_seconds{cause=~"OutOfData|Exited|Mismatch|Unresponsive"}
          ) > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} hangs ({{ $labels.cause }})"
          description: >-
            The ranks of this DDP job have waited for five minutes for a rank that is unlikely to come.
            {{- range printf "backupsync_ddp_missing_rank_info{namespace=%q, job_name=%q}" $labels.namespace
            $labels.job_name | query | sortByLabel "rank" }} Rank {{ .Labels.rank }}{{ with .Labels.rank_node }} on
            {{ . }}{{ end }} is missing.{{ end }}
            `backupsync explain`, or rank 0's log in an observed job, names the line.

      - alert: BackupSyncShardMissing
        # The aggregator may be replaced along with a lost shard, so the pod label is dropped. A job with mirrors keeps
        # training without the shard, which BackupSyncShardCopyMissing covers.
        expr: |
          max by (namespace, job_name, shard) (
            backupsync_shard_state{state=~"Missing|Lost"} > 0
            and on (namespace, job_name, pod)
            backupsync_aggregator_phase{phase="Joining"} == 1
          )
          unless on (namespace, job_name)
          backupsync_job_pending_pods{role="shard", waits_for="room"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.namespace }}/{{ $labels.job_name }} is missing"
          description: >-
            For ten minutes the shard has been lost or has not connected to the aggregator, and no shard is waiting for
            cluster capacity. A job needs all shards to start or resume.

      - alert: BackupSyncShardCopyMissing
        # This allows an autoscaler the time to add a node for the replacement of a lost shard.
        expr: |
          sum by (namespace, job_name) (
            backupsync_shard_parts{state=~"SingleCopy|CopiesOnOneNode"}
            and on (namespace, job_name, pod)
            backupsync_aggregator_phase{phase=~"Training|Evaluating"} == 1
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Part of the model of {{ $labels.namespace }}/{{ $labels.job_name }} has no copy on a second node"
          description: >-
            For 15 minutes some parts of the model have had one copy, or both copies on one node. Training continues,
            but if that node is lost, the job resumes from its latest checkpoint.

      - alert: BackupSyncJobQueued
        expr: |
          sum by (namespace, job_name) (backupsync_job_pending_pods{waits_for="room"}) > 0
          unless on (namespace, job_name)
          backupsync_job_condition{type="Ready", status="True"} == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} is waiting for cluster capacity"
          description: >-
            For 15 minutes, {{ $value }} pods that the job needs have been waiting for a node, a queue or a quota. The
            job starts when capacity is available, or fails after runPolicy.pendingDeadlineSeconds.

      - alert: BackupSyncJobRefused
        expr: |
          max by (namespace, job_name) (backupsync_job_condition{type="Accepted", status="False"} == 1)
          unless on (namespace, job_name)
          backupsync_job_condition{type=~"Succeeded|Failed", status="True"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} is not accepted"
          description: >-
            The job's manifest is invalid, or the API server rejects its pods. The job will not run until the manifest
            is fixed.

      - alert: BackupSyncJobFailed
        # Fire for six hours only, because a failed job may be kept for weeks.
        expr: |
          max by (namespace, job_name) (backupsync_job_condition{type="Failed", status="True"} == 1)
          and on (namespace, job_name)
          time() - backupsync_job_completion_timestamp_seconds < 21600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has failed"
          description: >-
            The job failed within the last six hours and will not restart by itself.

      - alert: BackupSyncJobCrashLooping
        # The condition is cleared after ten minutes of training without a crash.
        expr: |
          max by (namespace, job_name) (backupsync_job_condition{type="CrashLooping", status="True"} == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} is crash looping"
          description: >-
            The job's workers or aggregator keep crashing. The restart delay grows each time, and the job eventually fails.

      - alert: BackupSyncIterationSlowdown
        # The baseline is the median of the two hours before the last half hour.
        expr: |
          backupsync_window_iteration_seconds{quantile="0.5"}
          > 1.25 * quantile_over_time(0.5, backupsync_window_iteration_seconds{quantile="0.5"}[2h] offset 30m)
          and backupsync_window_iteration_seconds{quantile="0.5"} offset 1h
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has become slower"
          description: >-
            For 15 minutes the median iteration has taken {{ $value | humanizeDuration }}, more than 1.25 times the
            median of the two hours before.

      - alert: BackupSyncGradientDropRatioHigh
        # Backup workers are expected to waste b / (N + b) of the gradients; alert only on the excess.
        expr: |
          (
            sum by (namespace, job_name, pod) (rate(backupsync_gradients_total{outcome!="accepted"}[15m]))
            /
            sum by (namespace, job_name, pod) (rate(backupsync_gradients_total[15m]))
          )
          > on (namespace, job_name, pod)
          0.1 + backupsync_backup_workers / (backupsync_required_gradients + backupsync_backup_workers)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} wastes {{ $value | humanizePercentage }} of its gradients"
          description: >-
            The share of dropped or refused gradients is more than 10 percentage points above what b backup workers
            explain.

      - alert: BackupSyncCheckpointStale
        expr: |
          (
            (
              time() - (backupsync_checkpoint_last_success_timestamp_seconds > 0) > 7200
              unless
              time() - backupsync_checkpoint_last_success_timestamp_seconds <= 2 * backupsync_checkpoint_interval_seconds
            )
            or
            increase(backupsync_checkpoint_failures_total[30m]) > 0
          )
          and on (namespace, job_name, pod)
          backupsync_aggregator_phase{phase=~"Training|Evaluating"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has no recent checkpoint"
          description: >-
            The newest checkpoint is older than two hours and than twice checkpoint.everySeconds, or a checkpoint write
            failed in the last half hour. All training since that checkpoint is lost with the aggregator.

  - name: backupsync-stragglers
    rules:
      - alert: BackupSyncStragglersExceedBackups
        expr: |
          max by (namespace, job_name) (backupsync_job_stragglers)
          > on (namespace, job_name)
          max by (namespace, job_name) (backupsync_backup_workers)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has {{ $value }} stragglers, more than it has backup workers"
          description: >-
            Every iteration waits for a slow worker. In Enforce mode the operator replaces stragglers when the job's rule
            says so; in Observe and DryRun mode, and in a DDP job without program.resumes, it only reports them.
            {{- range printf "backupsync_straggler_info{namespace=%q, job_name=%q}" $labels.namespace $labels.job_name
            | query | sortByLabel "rank" }} Worker {{ .Labels.rank }}{{ with .Labels.rank_node }} on {{ . }}{{ end }} is
            slow.{{ end }}

      - alert: BackupSyncNodeSlow
        # Jobs that take whole nodes run on a node one after another, so the jobs of a day count. Each needs five slow
        # minutes, which leaves out a passing disturbance. Slow data loading and a CPU limit are not the node's fault.
        # The alert outlasts the gap between two jobs, and ends an hour after the node was last slow.
        expr: |
          count by (rank_node) (
            count_over_time(
              max by (rank_node, namespace, job_name) (
                backupsync_straggler_info{cause=~"compute|contention|push", rank_node!=""}
                or
                backupsync_ddp_worker_info{rank_node!=""}
                and on (namespace, job_name, pod, rank)
                backupsync_worker_slow{cause=~"compute|contention|push"} == 1
              )[1d:1m]
            ) >= 5
          ) >= 2
          and on (rank_node)
          max_over_time(
            (
              backupsync_straggler_info{cause=~"compute|contention|push"}
              or
              backupsync_ddp_worker_info
              and on (namespace, job_name, pod, rank)
              backupsync_worker_slow{cause=~"compute|contention|push"} == 1
            )[1h:1m]
          )
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.rank_node }} has been slow in {{ $value }} jobs"
          description: >-
            Within a day, workers of several jobs were slower on this node than their peers on other nodes, most
            recently within the last hour. The node is the likely cause.

      - alert: BackupSyncShardSlow
        expr: |
          max by (namespace, job_name, shard) (
            backupsync_shard_slow == 1
            and on (namespace, job_name, pod)
            backupsync_aggregator_phase{phase=~"Training|Evaluating"} == 1
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.namespace }}/{{ $labels.job_name }} is slow"
          description: >-
            For ten minutes this shard has been slow, which backup workers cannot compensate for. With mirrors,
            another shard serves its part if that is faster.
            In Enforce mode the operator moves it to another node; in Observe and DryRun mode it only reports it.

      - alert: BackupSyncStragglerFollowsRank
        expr: |
          max by (namespace, job_name) (
            increase(backupsync_remediations_suppressed_total{guard="FollowsRank"}[1h])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has a rank that is slow on every node"
          description: >-
            A rank stayed slow after its worker was replaced on another node, so the node is not the cause. The operator
            will not replace it again.
            {{- range printf "backupsync_straggler_info{namespace=%q, job_name=%q}" $labels.namespace $labels.job_name
            | query | sortByLabel "rank" }} Worker {{ .Labels.rank }}{{ with .Labels.rank_node }} on {{ . }}{{ end }} is
            slow.{{ end }}

      - alert: BackupSyncRemediationBudgetExhausted
        expr: |
          max by (namespace, job_name) (backupsync_job_stragglers) > 0
          and on (namespace, job_name)
          min by (namespace, job_name) (backupsync_straggler_budget_remaining) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.job_name }} has stragglers and no remediation budget left"
          description: >-
            {{ $value }} workers are persistently slow, but the remediation budget for the sliding window is used up.
            Replacing workers does not fix whatever slows them down.
            {{- range printf "backupsync_straggler_info{namespace=%q, job_name=%q}" $labels.namespace $labels.job_name
            | query | sortByLabel "rank" }} Worker {{ .Labels.rank }}{{ with .Labels.rank_node }} on {{ . }}{{ end }} is
            slow.{{ end }}

  - name: backupsync-operator
    rules:
      - alert: BackupSyncOperatorDown
        # An installation that was seen within six hours has no active operator now, or no operator was ever seen.
        expr: |
          (
            max by (namespace) (max_over_time(backupsync_operator_active[6h])) == 1
            unless on (namespace)
            max by (namespace) (backupsync_operator_active) == 1
          )
          or
          absent(max_over_time(backupsync_operator_active[6h]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No BackupSync operator is active {{ with $labels.namespace }}in {{ . }}{{ end }}"
          description: >-
            No operator has held the Lease for five minutes, or Prometheus is not scraping it. Running jobs keep
            training, but no pods are started, replaced, scaled or stopped.

      - alert: BackupSyncOperatorWatchStalled
        # The operator's own writes come back through the watch, so writes without events mean that the watch has
        # stalled. In an idle cluster it writes nothing, and the alert stays silent.
        expr: |
          sum by (namespace, pod) (
            increase(backupsync_operator_api_requests_total{verb="PATCH", resource="backupsyncjobs", code="200"}[10m])
          ) > 3
          unless on (namespace, pod)
          sum by (namespace, pod) (
            increase(backupsync_operator_watch_events_total{resource="backupsyncjobs"}[10m])
          ) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The job watch of operator {{ $labels.namespace }}/{{ $labels.pod }} has stalled"
          description: >-
            The operator has updated jobs in the last ten minutes, but its watch has delivered no job events. It does
            not see changes that users make.

      - alert: BackupSyncMetricsUnavailable
        # Only for jobs whose operator queries a Prometheus.
        expr: |
          max by (namespace, job_name) (backupsync_job_condition{type="MetricsAvailable", status="Unknown"} == 1)
          and on (namespace, job_name)
          increase(backupsync_metrics_query_errors_total[15m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The operator has no usable worker metrics for {{ $labels.namespace }}/{{ $labels.job_name }}"
          description: >-
            Prometheus has returned no usable metrics for 15 minutes. Until it does, stragglers are neither detected nor
            replaced.
