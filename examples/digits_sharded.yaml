# Two shards each serve half of the parameters to the workers, and keep a copy of the other half.
#   backupsync run examples/digits_sharded.yaml
#   kubectl apply -f examples/digits_sharded.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: digits-sharded-program
data:
  # digits.py, by embed.py
  digits.py: |
    """The smallest real job: a two-layer perceptron on the scikit-learn digits (1,797 images of 8 × 8)."""

    import torch
    from sklearn.datasets import load_digits
    from torch import nn
    from torch.utils.data import TensorDataset

    from backupsync import Program

    TRAIN = 1440


    class Digits(Program):
        """Classify digits; the last 357 images are held out for `evaluate`."""

        def __init__(self, hidden: int = 64) -> None:
            self.hidden = hidden
            images, labels = load_digits(return_X_y=True)
            order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
            self.images = torch.tensor(images / 16.0, dtype=torch.float32)[order]
            self.labels = torch.tensor(labels)[order]

        def model(self) -> nn.Module:
            return nn.Sequential(nn.Linear(64, self.hidden), nn.ReLU(), nn.Linear(self.hidden, 10))

        def dataset(self) -> TensorDataset:
            return TensorDataset(self.images[:TRAIN], self.labels[:TRAIN])

        def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
            images, labels = batch
            return nn.functional.cross_entropy(model(images), labels)

        def evaluate(self, model: nn.Module) -> dict[str, float]:
            device = next(model.parameters()).device
            images, labels = self.images[TRAIN:].to(device), self.labels[TRAIN:].to(device)
            logits = model(images)
            return {
                "accuracy": (logits.argmax(1) == labels).float().mean().item(),
                "test_loss": nn.functional.cross_entropy(logits, labels).item(),
            }
  # end of digits.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: digits-sharded
spec:
  program:
    entrypoint: digits:Digits
    configMap: digits-sharded-program  # on a cluster, the code comes from this ConfigMap
    args: {hidden: 64}
  aggregation:
    workers: 2
    backupWorkers: 1
    shards: 2  # Unlike Auto, a number also gives a local run shards.
    mirrorShards: true  # If a shard is lost, the other takes over, and no iteration is lost.
    adaptiveWait: true  # Also use the backup worker's gradient if it is only just late.
  training:
    iterations: 300
    batchSize: 32
    seed: 1
    optimizer: {name: SGD, lr: 0.1, momentum: 0.9}
    emaDecay: 0.99
    evaluation: {everyIterations: 100}
  checkpoint:
    path: out/digits-sharded
    everyIterations: 50
  # Workers and shards may run on spot machines. Keep the aggregator on a stable node, by a label of yours:
  # aggregator: {template: {spec: {nodeSelector: {pool: stable}}}}
  # Optional: shards run beside the workers by default. Each needs memory for two parts of the model.
  shard:
    template:
      spec:
        containers:
          - name: shard
            resources: {requests: {cpu: 100m, memory: 256Mi}}
