# Inception v3 on ImageNet as in the paper: learning rate 0.045 per worker, decayed by 6 % every two epochs.
#   backupsync run examples/inception_v3.yaml   locally: runs inception_v3.py from this directory
#   kubectl apply -f examples/inception_v3.yaml  on a cluster: runs the copy in the ConfigMap
# The worker image must also contain torchvision; see docs/advanced/bring-your-own-image.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: inception-v3-program
data:
  # inception_v3.py, by embed.py
  inception_v3.py: |
    """Inception v3 from torchvision, trained as in "Revisiting Distributed Synchronous SGD".

    `images` is a folder in ImageNet's layout: `train` and `val`, each with one folder per class. Without it the
    program uses a few random images, so that you can test your machine.
    """

    from pathlib import Path

    import torch
    from torch import nn
    from torch.utils.data import DataLoader, Dataset
    from torchvision import datasets, models, transforms

    from backupsync import Program


    class InceptionV3(Program):
        """Classify images of `size` × `size` pixels."""

        def __init__(self, images: str = "", size: int = 299, classes: int = 1000) -> None:
            self.images, self.size, self.classes = images, size, classes

        def model(self) -> nn.Module:
            return models.inception_v3(num_classes=self.classes, init_weights=True)

        def dataset(self) -> Dataset:
            changes = [transforms.RandomResizedCrop(self.size), transforms.RandomHorizontalFlip()]
            return self.pictures("train", changes)

        def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
            images, labels = batch
            logits, auxiliary = model(images)
            cross_entropy = nn.CrossEntropyLoss(label_smoothing=0.1)
            return cross_entropy(logits, labels) + 0.4 * cross_entropy(auxiliary, labels)

        def evaluate(self, model: nn.Module) -> dict[str, float]:
            device = next(model.parameters()).device
            changes = [transforms.Resize(self.size), transforms.CenterCrop(self.size)]
            right = total = 0
            for images, labels in DataLoader(self.pictures("val", changes), batch_size=64):
                right += (model(images.to(device)).argmax(1).cpu() == labels).sum().item()
                total += len(labels)
            return {"accuracy": right / total}

        def pictures(self, part: str, changes: list[nn.Module]) -> Dataset:
            scale = transforms.Normalize([0.5] * 3, [0.5] * 3)
            change = transforms.Compose([*changes, transforms.ToTensor(), scale])
            if self.images:
                return datasets.ImageFolder(Path(self.images) / part, change)
            return datasets.FakeData(16, (3, self.size, self.size), self.classes, change)
  # end of inception_v3.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: inception-v3
spec:
  program:
    entrypoint: inception_v3:InceptionV3
    configMap: inception-v3-program  # on a cluster, the code comes from this ConfigMap
    args: {images: "", size: 299, classes: 1000}  # images: /data/imagenet, if it is mounted there read-only
  aggregation:
    workers: 4
    backupWorkers: 1
  training:
    iterations: 100  # epochs: 170
    batchSize: 32
    optimizer: {name: RMSprop, lr: 0.045, alpha: 0.9, momentum: 0.9, eps: 1.0}
    scaling: Linear
    referenceWorkers: 1
    schedule: {name: StepLR, step_size: 80000, gamma: 0.94}  # 80,000 mini-batches of 32 are two epochs
    emaDecay: 0.9999
    loader: {workers: 4}
  checkpoint:
    path: out/inception-v3
  worker:
    template:
      spec:
        containers:
          - name: worker
            resources: {limits: {nvidia.com/gpu: 1}}
