# The job in which the slow worker is replaced. The other runs change it as runs.py says.
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: demo
spec:
  program:
    entrypoint: saved_digits:SavedDigits
    args: {file: digits.npy}  # in the output directory
  aggregation:
    workers: 5
    backupWorkers: 1
    adaptiveWait: true  # also use the sixth gradient when it is worth the wait
    belowQuorum: {policy: Wait}  # no run hands a paused worker's mini-batch to another
  training:
    epochs: 20  # a dropped mini-batch is computed again, so every run trains on every example 20 times
    batchSize: 32
    seed: 1
    # The learning rate is for 4 averaged gradients, and scales with their number.
    optimizer: {name: SGD, lr: 0.1, momentum: 0.9}
    scaling: Linear
    referenceWorkers: 4
  stragglers:
    mode: Enforce
    # A real job needs none of the following. The default rule waits until a worker has been slow for four minutes.
    rule: Threshold
    window: {iterations: 10, seconds: 1, samples: 1}
    warmUpWindows: 1
    patience: {withSlack: 3}
    restartFirst: false
