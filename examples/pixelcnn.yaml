# PixelCNN, the paper's generative model, on the digits.
#   backupsync run examples/pixelcnn.yaml       locally: runs pixelcnn.py from this directory
#   kubectl apply -f examples/pixelcnn.yaml     on a cluster: runs the copy in the ConfigMap
apiVersion: v1
kind: ConfigMap
metadata:
  name: pixelcnn-program
data:
  # pixelcnn.py, by embed.py
  pixelcnn.py: |
    """PixelCNN on the scikit-learn digits: it predicts each pixel from the pixels above and to its left.

    The metric is bits per dimension; a uniform guess over the 17 grey levels scores 4.09.
    """

    import math

    import torch
    from sklearn.datasets import load_digits
    from torch import nn
    from torch.utils.data import TensorDataset

    from backupsync import Program

    LEVELS, TRAIN = 17, 1440


    class MaskedConv2d(nn.Conv2d):
        """A convolution over the preceding pixels. All layers but the `first` also see the centre pixel."""

        def __init__(self, inputs: int, outputs: int, size: int, *, first: bool = False) -> None:
            super().__init__(inputs, outputs, size, padding=size // 2)
            middle = size // 2
            mask = torch.zeros(size, size)
            mask[:middle] = 1
            mask[middle, : middle + (not first)] = 1
            self.register_buffer("mask", mask)

        def forward(self, images: torch.Tensor) -> torch.Tensor:
            return self._conv_forward(images, self.weight * self.mask, self.bias)


    class Residual(nn.Module):
        def __init__(self, width: int) -> None:
            super().__init__()
            self.layers = nn.Sequential(
                nn.ReLU(),
                nn.Conv2d(width, width // 2, 1),
                nn.ReLU(),
                MaskedConv2d(width // 2, width // 2, 3),
                nn.ReLU(),
                nn.Conv2d(width // 2, width, 1),
            )

        def forward(self, features: torch.Tensor) -> torch.Tensor:
            return features + self.layers(features)


    class PixelCNN(Program):
        """Predict each pixel's level."""

        def __init__(self, width: int = 32, layers: int = 4) -> None:
            self.width, self.layers = width, layers
            images = load_digits().images
            order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
            self.levels = torch.tensor(images, dtype=torch.long)[order]

        def model(self) -> nn.Module:
            return nn.Sequential(
                MaskedConv2d(1, self.width, 5, first=True),
                *(Residual(self.width) for _ in range(self.layers)),
                nn.ReLU(),
                nn.Conv2d(self.width, LEVELS, 1),
            )

        def dataset(self) -> TensorDataset:
            return TensorDataset(self.levels[:TRAIN])

        def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
            (levels,) = batch
            images = levels.unsqueeze(1) / 8 - 1
            return nn.functional.cross_entropy(model(images), levels)

        def evaluate(self, model: nn.Module) -> dict[str, float]:
            levels = self.levels[TRAIN:].to(next(model.parameters()).device)
            return {"bits_per_dimension": self.loss(model, [levels]).item() / math.log(2)}
  # end of pixelcnn.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: pixelcnn
spec:
  program:
    entrypoint: pixelcnn:PixelCNN
    configMap: pixelcnn-program  # on a cluster, the code comes from this ConfigMap
  aggregation:
    workers: 2
    backupWorkers: 1
  training:
    iterations: 200
    batchSize: 32
    optimizer: {name: Adam, lr: 0.005}
    schedule: {name: CosineAnnealingLR}
    emaDecay: 0.95
    evaluation: {everyIterations: 50}
  checkpoint:
    path: out/pixelcnn
