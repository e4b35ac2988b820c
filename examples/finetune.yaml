# Fine-tunes a pretrained Hugging Face model. finetune.py then saves the result for from_pretrained.
# Locally:       backupsync run examples/finetune.yaml
# On a cluster:  kubectl create configmap finetune-code --from-file=examples/finetune.py
#                kubectl apply -f examples/finetune.yaml
# The job then says how much memory to request for the model; see docs/advanced/shards.md#memory.
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: finetune
spec:
  program:
    entrypoint: finetune:FineTune
    args: {pretrained: distilbert/distilgpt2}  # a name on the Hub, or a folder
    configMap: finetune-code  # on a cluster, holds finetune.py
    requirements: ["transformers==5.27.1"]  # on a cluster, installed when a worker starts
  aggregation:
    workers: 2
    backupWorkers: 1
    adaptiveWait: true  # also uses the backup's gradient if it is only just late
  training:
    iterations: 20
    batchSize: 2
    optimizer: {name: AdamW, lr: 0.00005}
  checkpoint:
    path: out/finetune
