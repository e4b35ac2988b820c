"""Programs whose `loss` keeps state."""

import time

import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, normalize, one_hot

import backupsync

BATCH = 8
EXAMPLES = torch.randn(1024, 8, generator=torch.Generator().manual_seed(0))


class Moco(nn.Module):
    """Contrasts each example with a queue of earlier keys."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.Linear(8, 4)
        self.register_buffer("queue", normalize(torch.randn(5 * BATCH, 4)))
        self.register_buffer("pointer", torch.tensor(0))

    def forward(self, x):
        queries = normalize(self.encoder(x))
        keys = normalize(self.encoder(x.roll(1, 1))).detach()
        logits = torch.cat([(queries * keys).sum(1, keepdim=True), queries @ self.queue.clone().T], 1)
        self.queue[self.pointer : self.pointer + len(x)] = keys
        self.pointer.add_(len(x)).remainder_(len(self.queue))
        return cross_entropy(logits, torch.zeros(len(x), dtype=torch.long))


class VqVae(nn.Module):
    """Its codebook is a moving average of the encodings, and it counts how often each code is used."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.Linear(8, 4)
        self.register_buffer("codebook", torch.randn(16, 4))
        self.register_buffer("sums", self.codebook.clone())
        self.register_buffer("sizes", torch.ones(16))
        self.register_buffer("uses", torch.zeros(16, dtype=torch.long))

    def forward(self, x):
        encodings = self.encoder(x)
        chosen = one_hot(torch.cdist(encodings, self.codebook).argmin(1), 16)
        codes = chosen.float() @ self.codebook
        with torch.no_grad():
            self.uses += chosen.sum(0)
            self.sizes.lerp_(chosen.sum(0) + 0.1, 0.1)
            self.sums.lerp_(chosen.float().T @ encodings, 0.1)
            self.codebook = self.sums / self.sizes[:, None]
        return mse_loss(encodings, codes)


class Dino(nn.Module):
    """Centres the teacher's outputs, with a buffer that is not persistent."""

    def __init__(self):
        super().__init__()
        self.student = nn.Linear(8, 4)
        self.register_buffer("centre", torch.ones(4), persistent=False)

    def forward(self, x):
        teacher = self.student(x.flip(1)).detach()
        loss = cross_entropy(self.student(x), (teacher - self.centre).softmax(1))
        self.centre.lerp_(teacher.mean(0), 0.1)
        return loss


class Stateful(backupsync.Program):
    """Anneals its loss by a counter, freezes a bias once, and times its steps."""

    steps = 0

    def model(self):
        return nn.ModuleDict({"moco": Moco(), "vq": VqVae(), "dino": Dino()})

    def dataset(self):
        return EXAMPLES

    def loss(self, model, batch):
        self.began = time.monotonic()
        self.steps += 1
        if self.steps == 3:
            model["dino"].student.bias.requires_grad_(False)
        return min(1, self.steps / 40) * sum(part(batch) for part in model.values())

    def evaluate(self, model):
        return {"steps": self.steps, "centre": model["dino"].centre.sum().item()}


class Rows(backupsync.Program):
    """Marks its examples in buffers. Only a mini-batch with example 5 changes the last two things."""

    steps = 0

    def model(self):
        model = nn.Linear(8, 1)
        model.register_buffer("bank", torch.full((32,), torch.nan, dtype=torch.bfloat16))
        model.register_buffer("counts", torch.zeros(32, dtype=torch.long))
        model.register_buffer("marks", torch.full((4,), 7.0), persistent=False)
        return model

    def dataset(self):
        return torch.arange(32)

    def loss(self, model, batch):
        self.steps += 1
        model.bank[batch] = 1
        model.counts[batch] += 1
        if 5 in batch:
            model.marks[0] = 1
            self.has_seen = True
        return model(EXAMPLES[batch]).square().mean()

    def evaluate(self, model):
        return {"steps": self.steps, "marks": model.marks.sum()}
