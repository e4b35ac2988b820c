apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: int8
spec:
  program:
    entrypoint: sample_programs:Regression
  aggregation:
    workers: 1
    backupWorkers: 0
    wire:
      compression: Int8
  training:
    iterations: 8
    batchSize: 8
    threads: 1
    seed: 1
    optimizer:
      name: Adam
      lr: 0.01
  checkpoint:
    everyIterations: 4
