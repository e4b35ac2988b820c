# One of three worker pods is slow. The operator finds it through Prometheus and replaces it, and RATE rises.
#   kubectl apply -f examples/slow-pod.yaml
#   kubectl get bsj slow-pod --watch
# docs/guide/first-job-on-a-cluster.md explains what you see. The job is at the end of this file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: slow-pod-program
data:
  # slow_pod.py, by embed.py
  slow_pod.py: |
    """A small classifier on a cluster with one slow pod, which the operator finds and replaces.

    Each worker pauses now and then, and the backup worker exists to hide that. In one pod, runaway processes use
    up the CPU limit. That pod occupies the backup, so the job waits for every pause until the pod is replaced.
    """

    import re
    import socket
    import subprocess
    import time

    import torch
    from torch import nn
    from torch.utils.data import TensorDataset

    from backupsync_worker import Program

    SLOW_POD = "slow-pod-worker-2-1"
    """Rank 2, attempt 1. Its replacement is attempt 2."""


    class Quadrants(Program):
        """Classify noisy points by their quadrant."""

        def __init__(self) -> None:
            self.runaways: list[subprocess.Popen[bytes]] = []

        def model(self) -> nn.Module:
            return nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 4))

        def dataset(self) -> TensorDataset:
            return points(8192, seed=0)

        def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
            pod = socket.gethostname()
            if pod == SLOW_POD and not self.runaways:
                self.runaways = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(24)]
            if worker := re.fullmatch(r"slow-pod-worker-(\d+)-\d+", pod):
                imitate_a_larger_model(rank=int(worker[1]))
            inputs, labels = batch
            return nn.functional.cross_entropy(model(inputs), labels)

        def evaluate(self, model: nn.Module) -> dict[str, float]:
            device = next(model.parameters()).device
            inputs, labels = (tensor.to(device) for tensor in points(1000, seed=1).tensors)
            return {"accuracy": (model(inputs).argmax(1) == labels).float().mean().item()}


    def points(count: int, seed: int) -> TensorDataset:
        """Generate points with the quadrant in which they were before noise was added."""
        exact, noise = torch.randn(2, count, 2, generator=torch.Generator().manual_seed(seed))
        return TensorDataset(exact + 0.2 * noise, 2 * (exact[:, 0] > 0) + (exact[:, 1] > 0))


    def imitate_a_larger_model(rank: int) -> None:
        """Give a step the same cost in every pod, and on any hardware."""
        until = time.thread_time() + 0.015
        while time.thread_time() < until:  # 15 ms of work for the CPU
            pass
        time.sleep(0.1)  # as if it waited for a GPU
        # The workers take turns to pause for up to 0.7 s, as if they opened their next data file.
        time.sleep(max(0.0, 0.7 - (time.time() - rank) % 3))
  # end of slow_pod.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: slow-pod
spec:
  program:
    entrypoint: slow_pod:Quadrants
  aggregation:
    workers: 2
    backupWorkers: 1
  training:
    iterations: 10000
    batchSize: 32
    optimizer: {name: SGD, lr: 0.02}
  stragglers:
    mode: Enforce  # replace a slow pod once that pays; the default only reports it
  checkpoint:
    path: out/slow-pod
    retention: Delete
    # The model is saved to this volume. Without a default StorageClass, add a storageClassName.
    volumeClaimTemplate:
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  worker:
    template:
      spec:
        containers:
          - name: worker
            # The limit keeps the runaway processes from slowing down other pods.
            resources: {requests: {cpu: 100m}, limits: {cpu: 400m}}
            volumeMounts: [{name: program, mountPath: /program}]
        volumes:
          - {name: program, configMap: {name: slow-pod-program}}
