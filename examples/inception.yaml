# A small Inception with the paper's optimizer: RMSprop and a moving average of the parameters.
#   backupsync run examples/inception.yaml      locally: runs inception.py from this directory
#   kubectl apply -f examples/inception.yaml    on a cluster: runs the copy in the ConfigMap
apiVersion: v1
kind: ConfigMap
metadata:
  name: inception-program
data:
  # inception.py, by embed.py
  inception.py: |
    """A small Inception on the scikit-learn digits: parallel convolutions of several sizes, with BatchNorm.

    `inception_v3.py` has the paper's full network, which needs your own images and a GPU.
    """

    import torch
    from sklearn.datasets import load_digits
    from torch import nn
    from torch.utils.data import TensorDataset

    from backupsync import Program

    TRAIN = 1440


    def convolution(inputs: int, outputs: int, size: int) -> nn.Module:
        layer = nn.Conv2d(inputs, outputs, size, padding=size // 2, bias=False)
        return nn.Sequential(layer, nn.BatchNorm2d(outputs), nn.ReLU())


    class Block(nn.Module):
        """Four parallel branches: 1 × 1, 3 × 3 and 5 × 5 convolutions, and max pooling."""

        def __init__(self, inputs: int, width: int) -> None:
            super().__init__()
            self.branches = nn.ModuleList(
                [
                    convolution(inputs, width, 1),
                    nn.Sequential(convolution(inputs, width, 1), convolution(width, width, 3)),
                    nn.Sequential(
                        convolution(inputs, width, 1), convolution(width, width, 3), convolution(width, width, 3)
                    ),
                    nn.Sequential(nn.MaxPool2d(3, stride=1, padding=1), convolution(inputs, width, 1)),
                ]
            )

        def forward(self, images: torch.Tensor) -> torch.Tensor:
            return torch.cat([branch(images) for branch in self.branches], dim=1)


    class Inception(Program):
        """Classify greyscale images into ten classes."""

        def __init__(self, width: int = 8) -> None:
            self.width = width
            images, labels = load_digits(return_X_y=True)
            order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
            self.images = torch.tensor(images / 16.0, dtype=torch.float32).view(-1, 1, 8, 8)[order]
            self.labels = torch.tensor(labels)[order]

        def model(self) -> nn.Module:
            width = self.width
            return nn.Sequential(
                convolution(1, 2 * width, 3),
                Block(2 * width, width),
                nn.MaxPool2d(2),
                Block(4 * width, 2 * width),
                nn.AdaptiveAvgPool2d(1),
                nn.Flatten(),
                nn.Dropout(0.2),
                nn.Linear(8 * width, 10),
            )

        def dataset(self) -> TensorDataset:
            return TensorDataset(self.images[:TRAIN], self.labels[:TRAIN])

        def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
            images, labels = batch
            return nn.functional.cross_entropy(model(images), labels, label_smoothing=0.1)

        def evaluate(self, model: nn.Module) -> dict[str, float]:
            device = next(model.parameters()).device
            images, labels = self.images[TRAIN:].to(device), self.labels[TRAIN:].to(device)
            return {"accuracy": (model(images).argmax(1) == labels).float().mean().item()}
  # end of inception.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: inception
spec:
  program:
    entrypoint: inception:Inception
    configMap: inception-program  # on a cluster, the code comes from this ConfigMap
  aggregation:
    workers: 2
    backupWorkers: 1
  training:
    iterations: 150
    batchSize: 48
    optimizer: {name: RMSprop, lr: 0.045, alpha: 0.9, momentum: 0.9, eps: 1.0}
    schedule: {name: ExponentialLR, gamma: 0.99}
    emaDecay: 0.95
    evaluation: {everyIterations: 30}
  checkpoint:
    path: out/inception
