apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: plain
spec:
  program:
    entrypoint: sample_programs:Regression
  aggregation:
    workers: 2
    backupWorkers: 0
  training:
    iterations: 8
    batchSize: 8
    threads: 1
    seed: 1
    optimizer:
      name: Adam
      lr: 0.01
    emaDecay: 0.9
  checkpoint:
    everyIterations: 4
