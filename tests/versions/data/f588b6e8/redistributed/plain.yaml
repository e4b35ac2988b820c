apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: plain
spec:
  program:
    entrypoint: missing_worker:Marks
    args: {writes: false}
  aggregation:
    workers: 2
    backupWorkers: 0
    belowQuorum: {policy: Redistribute}
  training:
    iterations: 4
    batchSize: 4
    threads: 1
    optimizer: {name: SGD, lr: 1.0}
