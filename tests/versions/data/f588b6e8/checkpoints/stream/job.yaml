apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: stream
spec:
  program:
    entrypoint: sample_programs:Regression
    args:
      data: stream
      length: 4000
  aggregation:
    workers: 1
    backupWorkers: 0
  training:
    iterations: 104
    batchSize: 8
    threads: 1
    seed: 1
    optimizer:
      name: Adam
      lr: 0.01
  checkpoint:
    everyIterations: 100
