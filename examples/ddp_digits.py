"""An ordinary DistributedDataParallel script that resumes from its own checkpoint.

It runs unchanged with each of these commands:

    torchrun --nproc-per-node 3 ddp_digits.py
    torchrun --nproc-per-node 3 -m backupsync.ddp --backup-workers 1 ddp_digits.py
    backupsync run --standalone --workers 2 --backup-workers 1 ddp_digits.py
"""

import argparse
import itertools
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FONT = """
###  .#.  ###  ###  #.#  ###  #..  ###  ###  ###
#.#  ##.  ..#  ..#  #.#  #..  #..  ..#  #.#  #.#
#.#  .#.  ###  .##  ###  ###  ###  .#.  ###  ###
#.#  .#.  #..  ..#  ..#  ..#  #.#  .#.  #.#  ..#
###  ###  ###  ###  ..#  ###  ###  .#.  ###  ..#
"""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Classify noisy images of digits.")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--batch-size", type=int, default=32, help="examples per rank and step")
    parser.add_argument("--hidden", type=int, default=64, help="width of the hidden layer")
    parser.add_argument("--save-every", type=int, default=100, help="steps between checkpoints")
    parser.add_argument("--out", type=Path, default=Path("out"))
    parser.add_argument("--backend", default="gloo", help="nccl is faster, but needs one GPU per rank")
    return parser.parse_args()


def digits(count: int, seed: int) -> TensorDataset:
    """Generate noisy digits of 5 × 3 pixels. Replace this with your data."""
    pixels = torch.tensor([float(pixel == "#") for pixel in "".join(FONT.split())])
    images = pixels.view(5, 10, 3).transpose(0, 1).flatten(1)
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(10, (count,), generator=generator)
    return TensorDataset(images[labels] + 0.25 * torch.randn(count, 15, generator=generator), labels)


def batches(data: TensorDataset, batch_size: int, step: int) -> Iterator[list[torch.Tensor]]:
    """Yield this rank's mini-batches from `step` on."""
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size, sampler=sampler)
    first_epoch, done = divmod(step, len(loader))
    for epoch in itertools.count(first_epoch):
        sampler.set_epoch(epoch)
        yield from itertools.islice(loader, done if epoch == first_epoch else 0, None)


@torch.no_grad()
def accuracy(model: nn.Module, device: torch.device) -> float:
    images, labels = (tensor.to(device) for tensor in digits(1000, seed=1).tensors)
    return (model(images).argmax(dim=1) == labels).float().mean().item()


def save(state: dict, path: Path) -> None:
    """Replace a file atomically, so that a killed process leaves a complete one."""
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save(state, path.with_suffix(".tmp"))
    path.with_suffix(".tmp").replace(path)


def resume(path: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Load rank 0's checkpoint, if it has one, on every rank. Return the number of completed steps."""
    found = [None]
    if dist.get_rank() == 0:
        with suppress(FileNotFoundError):  # an unreadable checkpoint must not be overwritten
            found = [torch.load(path, map_location="cpu")]
    dist.broadcast_object_list(found)
    if (state := found[0]) is None:
        return 0
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    print(f"resuming from step {state['step']}")
    return state["step"]


def train(args: argparse.Namespace, device: torch.device) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(15, args.hidden), nn.ReLU(), nn.Linear(args.hidden, 10)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
    checkpoint = args.out / "checkpoint.pt"
    done = resume(checkpoint, model, optimizer)
    ddp_model = DistributedDataParallel(model)

    data = batches(digits(6400, seed=0), args.batch_size, done)
    for step in range(done + 1, args.steps + 1):
        images, labels = (tensor.to(device) for tensor in next(data))
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(ddp_model(images), labels)
        loss.backward()
        optimizer.step()
        if step % args.save_every == 0 and dist.get_rank() == 0:
            save({"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, checkpoint)
            print(f"step {step}: loss {loss.item():.4f}, accuracy {accuracy(model, device):.3f}")

    if dist.get_rank() == 0:
        save(model.state_dict(), args.out / "model.pt")
        print(f"saved {args.out / 'model.pt'} with accuracy {accuracy(model, device):.3f}")
        checkpoint.unlink(missing_ok=True)  # the next run starts from the beginning


def main() -> None:
    args = parse_arguments()
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    dist.init_process_group(args.backend)
    train(args, device)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
