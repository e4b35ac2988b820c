"""A program whose data has unreadable examples, and examples that it skips or has no memory for."""

import torch
from torch.utils.data import Dataset

import backupsync


class Files(Dataset):
    """Example i is its number. The error has no file name, like Pillow's."""

    def __init__(self, length, unreadable_every):
        self.length = length
        self.unreadable_every = unreadable_every

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        if self.unreadable_every and index % self.unreadable_every == 7 % self.unreadable_every:
            raise OSError("image file is truncated")
        return torch.tensor([float(index)]), torch.tensor(index)


class MyProgram:
    """With SGD, the weight falls by `lr` times the mean number of an update's examples."""

    def __init__(self, length=64, unreadable_every=0, skipped=(), too_large=(), weighted=False):
        self.files = Files(length, unreadable_every)
        self.skipped = torch.tensor(skipped)
        self.too_large = torch.tensor(too_large)
        self.weighted = weighted

    def model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def dataset(self):
        return self.files

    def loss(self, model, batch):
        inputs, numbers = batch
        if torch.isin(numbers, self.too_large).any():
            raise torch.OutOfMemoryError("CUDA out of memory")
        if torch.isin(numbers, self.skipped).any():
            return None
        return (model(inputs).mean(), len(inputs)) if self.weighted else model(inputs).mean()


if __name__ == "__main__":
    with backupsync.join() as session:
        program = MyProgram(**session.args)
        model = session.attach(program.model(), program.dataset())
        for _ in session:
            session.push(program.loss(model, session.batch()))
