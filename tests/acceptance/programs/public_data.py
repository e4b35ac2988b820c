"""Data loaded as public training scripts load it. Each example is a number, which `loss` logs."""

import json
import os
import random
import signal
import sys
import tarfile
import time
from collections import deque
from io import BytesIO
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import ChainDataset, ConcatDataset, IterableDataset, random_split

import backupsync

sys.path.append(str(Path(sys.prefix, "data-libraries")))

FILES = 6
PER_FILE = 40
EXAMPLES = FILES * PER_FILE
BLOCK = 4
"""Tokens in a sequence. A token is its own position, and the first one names the sequence."""
CORRUPT = 77
STOP_AT = 18
KILL_FROM = 28


def numbers_in(file):
    return range(file * PER_FILE, (file + 1) * PER_FILE)


def files_of(folder, suffix):
    return sorted(map(str, folder.glob(f"*.{suffix}")))


def write_data(folder):
    from PIL import Image

    folder.mkdir()
    np.arange(1_000_000, dtype="uint32").tofile(folder / "train.tokens")
    for file in range(FILES):
        numbers = numbers_in(file)
        tokens = np.arange(numbers.start * BLOCK, numbers.stop * BLOCK, dtype="uint16")
        tokens.tofile(folder / f"{file}.bin")
        documents = np.split(tokens, range(3, len(tokens), 7))
        (folder / f"{file}.documents").write_text(
            "".join(json.dumps({"tokens": one.tolist()}) + "\n" for one in documents)
        )
        (folder / f"{file}.jsonl").write_text("".join(json.dumps({"number": n}) + "\n" for n in numbers))
        pictures = folder / "pictures" / str(file)
        pictures.mkdir(parents=True)
        with tarfile.open(folder / f"{file}.tar", "w") as archive:
            for number in numbers:
                Image.new("RGB", (4, 4), (number, 0, 0)).save(pictures / f"{number}.png")
                member = tarfile.TarInfo(f"{number}.txt")
                member.size = 1
                archive.addfile(member, BytesIO(b"x"))
    (folder / "pictures" / str(CORRUPT // PER_FILE) / f"{CORRUPT}.png").write_bytes(b"not a picture")


def read_lines(files):
    for file in files:
        with Path(file).open() as lines:
            yield from map(json.loads, lines)


def json_stream(files):
    from datasets import IterableDataset

    return IterableDataset.from_json(files, cache_dir=str(Path(files[0]).with_name("cache")))


class FromFolder(IterableDataset):
    def __init__(self, folder):
        self.folder = folder


class RandomWindows(FromFolder):
    """As nanoGPT."""

    def __iter__(self):
        while True:
            yield random_window(self.folder)


class RandomWindowsWithLength:
    """The same as a map-style dataset, whose length is only that of an epoch."""

    def __init__(self, folder):
        self.folder = folder

    def __len__(self):
        return EXAMPLES

    def __getitem__(self, _):
        return random_window(self.folder)


def random_window(folder):
    tokens = np.memmap(folder / "train.tokens", "uint32", "r")
    return int(tokens[int(torch.randint(len(tokens) - BLOCK, ()))])


class TokenFiles(IterableDataset):
    """As llm.c: it keeps its place on `self`, and goes round its files for ever."""

    def __init__(self, folder):
        self.files = files_of(folder, "bin")
        self.open(0)

    def open(self, file):
        self.file, self.position = file, 0
        self.tokens = np.fromfile(self.files[file], "uint16")

    def __iter__(self):
        return self

    def __next__(self):
        if self.position + BLOCK > len(self.tokens):
            self.open((self.file + 1) % len(self.files))
        self.position += BLOCK
        return int(self.tokens[self.position - BLOCK]) // BLOCK


class Packed(IterableDataset):
    """As torchtitan: the state has that of a Hugging Face stream, and the tokens that are left over."""

    def __init__(self, documents):
        self.documents = documents
        self.tokens = []

    def __iter__(self):
        for document in self.documents:
            self.tokens.extend(document["tokens"])
            while len(self.tokens) >= BLOCK:
                sequence, self.tokens = self.tokens[:BLOCK], self.tokens[BLOCK:]
                yield sequence[0] // BLOCK

    def state_dict(self):
        return {"tokens": self.tokens, "documents": self.documents.state_dict()}

    def load_state_dict(self, state):
        self.tokens = state["tokens"]
        self.documents.load_state_dict(state["documents"])


class ShardedPacked(Packed):
    def shard(self, rank, total):
        from datasets.distributed import split_dataset_by_node

        return Packed(split_dataset_by_node(self.documents, rank, total))


class ConstantLength(FromFolder):
    """As TRL: it fills a buffer, cuts it into sequences, drops the rest and shuffles them."""

    def __iter__(self):
        tokens = []
        for document in read_lines(files_of(self.folder, "documents")):
            tokens += document["tokens"]
            if len(tokens) >= 30 * BLOCK:
                sequences = [tokens[start] for start in range(0, len(tokens) - BLOCK + 1, BLOCK)]
                random.shuffle(sequences)
                yield from sequences
                tokens = []


def interleaved(folder, seed=42):
    from datasets import interleave_datasets

    files = files_of(folder, "jsonl")
    parts = [json_stream(files[:4]), json_stream(files[4:])]
    return interleave_datasets(parts, [0.7, 0.3], seed=seed, stopping_strategy="all_exhausted")


def key_of(sample):
    return int(sample["__key__"])


def resampled_tars(folder):
    """As OpenCLIP."""
    import webdataset

    tars = webdataset.WebDataset(files_of(folder, "tar"), resampled=True, shardshuffle=False)
    return tars.shuffle(50).map(key_of).with_epoch(EXAMPLES)


def tars_split_by_node(folder):
    import webdataset

    tars = webdataset.WebDataset(
        files_of(folder, "tar"), shardshuffle=FILES, nodesplitter=webdataset.split_by_node
    )
    return tars.shuffle(50).map(key_of)


class ShardedTars(IterableDataset):
    def __init__(self, files):
        self.files = files

    def __iter__(self):
        import webdataset

        return iter(webdataset.WebDataset(self.files, shardshuffle=FILES).shuffle(50).map(key_of))

    def shard(self, rank, total):
        return ShardedTars(self.files[rank::total])


def first_pixel(picture):
    return picture.getpixel((0, 0))[0]


def image_folder(folder):
    from torchvision import datasets, transforms

    steps = transforms.Compose([transforms.RandomCrop(2), transforms.RandomHorizontalFlip(), first_pixel])
    return datasets.ImageFolder(folder / "pictures", steps)


class ShuffledLines(IterableDataset):
    def __init__(self, files):
        self.files = files

    def __iter__(self):
        random.shuffle(self.files)
        buffer = []
        for row in read_lines(self.files):
            buffer.append(row["number"])
            if len(buffer) == 50:
                yield buffer.pop(random.randrange(len(buffer)))
        random.shuffle(buffer)
        yield from buffer


class CountsItsEpochs(FromFolder):
    """Has no `set_epoch`, and leaves out another file in each pass."""

    epoch = -1

    def __iter__(self):
        self.epoch += 1
        files = files_of(self.folder, "jsonl")
        del files[self.epoch % FILES]
        return (row["number"] for row in read_lines(files))


def concatenated(_):
    whole = ConcatDataset([numbers_in(file) for file in range(FILES)])
    return random_split(whole, [0.9, 0.1], torch.Generator().manual_seed(42))[0]


def chained(folder):
    return ChainDataset([ShuffledLines([file]) for file in files_of(folder, "jsonl")])


class ReplayBuffer(IterableDataset):
    """As Lightning's DQN: a pass is a sample of the buffer, which each training step feeds."""

    def __init__(self, _):
        self.buffer = deque(range(1000), maxlen=1000)

    def __iter__(self):
        yield from [self.buffer[index] for index in np.random.choice(len(self.buffer), EXAMPLES, False)]


KINDS = {
    "random windows": RandomWindows,
    "random windows with a length": RandomWindowsWithLength,
    "token files": TokenFiles,
    "packed": lambda folder: Packed(json_stream(files_of(folder, "documents"))),
    "sharded packed": lambda folder: ShardedPacked(json_stream(files_of(folder, "documents"))),
    "constant length": ConstantLength,
    "interleaved": interleaved,
    "resampled tars": resampled_tars,
    "tars split by node": tars_split_by_node,
    "sharded tars": lambda folder: ShardedTars(files_of(folder, "tar")),
    "image folder": image_folder,
    "shuffled lines": lambda folder: ShuffledLines(files_of(folder, "jsonl")),
    "counts its epochs": CountsItsEpochs,
    "concatenated": concatenated,
    "chained": chained,
    "replay buffer": ReplayBuffer,
}


def number_of(example):
    if isinstance(example, dict):
        return example["number"]
    return example[0] if isinstance(example, tuple) else example


class Train(backupsync.Program):
    """Slows down until it is stopped. It then loses a worker, and slows down until that is back."""

    def __init__(self, kind, data, directory):
        self.kind = kind
        self.data = Path(data)
        self.directory = Path(directory)
        self.is_replacement = (self.directory / "killed").exists()

    def model(self):
        return torch.nn.Linear(1, 1)

    def dataset(self):
        self.examples = KINDS[self.kind](self.data)
        return self.examples

    def collate(self, examples):
        return torch.tensor([number_of(example) for example in examples])

    def loss(self, model, batch):
        step = backupsync.current_iteration()
        with (self.directory / f"computed-{os.getpid()}.log").open("a") as log:
            print(step.iteration, step.ticket, *batch.tolist(), file=log)
        if isinstance(self.examples, ReplayBuffer):
            self.examples.buffer.extend(np.random.randint(1000, 1_000_000, 4).tolist())
        self.disturb(step.iteration)
        return model.weight.sum()

    def disturb(self, iteration):
        if self.is_replacement:
            (self.directory / "replaced").touch()
        if not (self.directory / "stopped").exists():
            time.sleep(0.5 if iteration >= STOP_AT else 0.02)
        elif iteration < KILL_FROM or (self.directory / "replaced").exists():
            time.sleep(0.02)
        else:
            try:
                (self.directory / "killed").mkdir()
            except FileExistsError:
                time.sleep(0.5)
            else:
                os.kill(os.getpid(), signal.SIGKILL)
