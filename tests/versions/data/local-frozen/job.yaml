apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: words}
spec:
  program: {entrypoint: "words:Words"}
  aggregation: {workers: 1}
  training: {iterations: 8, batchSize: 8, seed: 1, frozenParameters: Local, optimizer: {name: SGD, lr: 0.1}}
  checkpoint: {path: out, everyIterations: 4}
