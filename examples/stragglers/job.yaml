# The digits job on 4 workers and 1 backup worker, with windows short enough to watch a straggler be replaced.
# In real jobs keep the defaults for window, cooldown and the rest: a two-minute window is more reliable.
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: stragglers
spec:
  program:
    entrypoint: digits:Digits
    args: {hidden: 64}
  aggregation:
    workers: 4
    backupWorkers: 1
    belowQuorum: {policy: Wait}  # only a replacement helps against a machine that stalls
  training:
    iterations: 600
    batchSize: 32
    seed: 1
    optimizer: {name: SGD, lr: 0.1, momentum: 0.9}
    evaluation: {everyIterations: 0}
  stragglers:
    mode: Enforce
    rule: Threshold  # the default rule waits until a worker has been slow for four minutes
    window: {iterations: 20, seconds: 2, samples: 1}
    cooldown: {seconds: 2, maximumSeconds: 10}
    staleSeconds: 10
