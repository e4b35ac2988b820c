"""Streams of real data libraries, written as docs/advanced/streams.md says."""

import json
import multiprocessing
import os
import sys
import time
from pathlib import Path

import torch

from backupsync_worker import Program, current_iteration

LIBRARIES = Path(sys.prefix, "data-libraries")
# A job tells a library from the program by the folder's name, so its directory has such a link to them.
sys.path.insert(0, str(Path(__file__).with_name("site-packages")))
sys.path.append(str(LIBRARIES))
LENGTH = 1600
FILES = 8
BATCH = 32
MODULES = {
    "datasets": "datasets",
    "webdataset": "webdataset",
    "webdataset with shuffle": "webdataset",
    "unseeded webdataset": "webdataset",
    "resampled webdataset": "webdataset",
    "litdata": "litdata",
    "parallel litdata": "litdata",
    "mosaic": "streaming",
    "bare mosaic": "streaming",
    "remote mosaic": "streaming",
    "torchdata": "torchdata",
}


def write_files(library: str, folder: Path, first: int = 0) -> None:
    """The examples of litdata and mosaicml-streaming are numbered from `first`."""
    folder.mkdir()
    per_file = LENGTH // FILES
    if library == "datasets":
        import datasets

        for file in range(FILES):
            numbers = range(file * per_file, (file + 1) * per_file)
            datasets.Dataset.from_dict({"number": numbers}).to_parquet(folder / f"{file}.parquet")
    elif "webdataset" in library:
        import webdataset

        with webdataset.ShardWriter(str(folder / "%d.tar"), maxcount=per_file, verbose=0) as writer:
            for number in range(LENGTH):
                writer.write({"__key__": str(number), "txt": "x"})
    elif "litdata" in library:
        from litdata.streaming import Cache

        cache = Cache(str(folder), chunk_size=per_file)
        for number in range(LENGTH):
            cache[number] = {"number": first + number}
        cache.done()
        cache.merge()
    elif "mosaic" in library:
        from streaming import MDSWriter

        compression = "zstd" if library == "remote mosaic" else None
        columns = {"number": "int"}
        with MDSWriter(out=str(folder), columns=columns, size_limit=4096, compression=compression) as writer:
            for number in range(LENGTH):
                writer.write({"number": first + number})


def number_of(sample):
    return {"number": int(sample["__key__"])}


def first_of(samples):
    return samples[0]


def open_stream(library: str, folder: Path):
    """The module `recipes` has the code of the page for this library."""
    urls = str(folder / f"{{0..{FILES - 1}}}.tar")
    mosaic_options = {"local": str(folder), "shuffle": True, "batch_size": BATCH}
    match library:
        case "datasets":
            from datasets import IterableDataset

            files = sorted(map(str, folder.iterdir()))
            return IterableDataset.from_parquet(files).shuffle(seed=1, buffer_size=100)
        case "webdataset":
            from recipes import open_webdataset

            return open_webdataset(urls).map(number_of)
        case "webdataset with shuffle" | "unseeded webdataset":
            from webdataset import WebDataset

            if library == "unseeded webdataset":
                return WebDataset(urls, shardshuffle=100).shuffle(1000).map(number_of)
            files = WebDataset(urls, shardshuffle=100, detshuffle=True, seed=1)
            return files.shuffle(1000, seed=1).map(number_of)
        case "resampled webdataset":
            from webdataset import WebDataset

            files = WebDataset(urls, resampled=True, shardshuffle=False)
            return files.shuffle(100).map(number_of).with_epoch(LENGTH)
        case "litdata":
            from litdata import StreamingDataset

            return StreamingDataset(str(folder), shuffle=True)
        case "parallel litdata":
            from litdata import ParallelStreamingDataset, StreamingDataset

            streams = [StreamingDataset(str(folder), shuffle=True, seed=seed) for seed in (1, 2)]
            return ParallelStreamingDataset(streams, transform=first_of)
        case "mosaic":
            from recipes import MosaicStream

            return MosaicStream(**mosaic_options)
        case "remote mosaic":
            from recipes import MosaicStream

            return MosaicStream(remote=str(folder), shuffle=True, batch_size=BATCH)
        case "bare mosaic":
            from recipes import open_mosaic

            return open_mosaic(**mosaic_options)
    from recipes import NodeStream

    return NodeStream([{"number": number} for number in range(LENGTH)])


class Train(Program):
    def __init__(self, library, directory):
        self.library = library
        self.directory = Path(directory)

    def model(self):
        return torch.nn.Linear(1, 1)

    def dataset(self):
        return open_stream(self.library, self.directory / "data")

    def loss(self, model, batch):
        step = current_iteration()
        with (self.directory / f"computed-{os.getpid()}.log").open("a") as log:
            print(step.iteration, step.ticket, *batch["number"].tolist(), file=log)
        # Slowly before the stop, so that there are states, and until it has come.
        is_slow = (self.directory / "slow").exists()
        time.sleep(0 if not is_slow else 0.02 if step.iteration < 65 else 0.5)
        return model(batch["number"].float().view(-1, 1) / LENGTH).square().mean()


def plain_epochs(library: str, folder: Path) -> list[list[int]]:
    stream = open_stream(library, folder)
    epochs = []
    for epoch in range(2):
        if hasattr(stream, "set_epoch"):
            stream.set_epoch(epoch)
        loader = torch.utils.data.DataLoader(stream, BATCH)
        epochs.append([number for batch in loader for number in batch["number"].tolist()])
    return epochs


def read_mosaic_in_two_processes() -> None:
    """Print how many examples each of two processes reads, if both begin their pass at the same time."""
    from streaming.base.shared import prefix

    context = multiprocessing.get_context("fork")
    start = context.Barrier(2)
    pack_locals = prefix._pack_locals

    def pack_locals_slowly(*arguments):
        time.sleep(0.5)
        return pack_locals(*arguments)

    # The library calls this after it has found a free name for its shared memory, and before it takes it.
    prefix._pack_locals = pack_locals_slowly

    def read():
        stream = open_stream("mosaic", Path("data").absolute())
        start.wait()
        os.write(1, f"{sum(1 for _ in stream)}\n".encode())

    processes = [context.Process(target=read) for _ in range(2)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert [process.exitcode for process in processes] == [0, 0]


if __name__ == "__main__":
    write_files(sys.argv[1], Path("data").absolute(), first=int(sys.argv[2]))
    Path("plain.json").write_text(json.dumps(plain_epochs(sys.argv[1], Path("data").absolute())))
