"""The baseline for checkpoints: DDP over gloo, which saves with `torch.distributed.checkpoint.async_save`."""

import itertools
import json
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from programs.paced_model import Paced
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.checkpoint.state_dict_saver import async_save
from torch.nn.parallel import DistributedDataParallel


def train(
    rank: int, workers: int, endpoint: str, program: Paced, every: int, directory: Path, log: Path
) -> None:
    """Train with AdamW until killed, and save after each `every` iterations, as torch's tutorial does.

    Rank 0 appends each iteration's Unix time and duration to `log`.
    """
    dist.init_process_group("gloo", init_method=endpoint, rank=rank, world_size=workers)
    saving_group = dist.new_group(backend="gloo")  # its collectives run on another thread
    model = DistributedDataParallel(program.model(), gradient_as_bucket_view=True, static_graph=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.001, fused=True)
    saving: Any = None
    began = time.time()
    for iteration in itertools.count():
        if iteration and iteration % every == 0:
            if saving is not None:
                saving.result()
            weights, optimizer_state = get_state_dict(model, optimizer)
            state = {"model": weights, "optimizer": optimizer_state}
            folder = directory / f"checkpoint-{iteration:08d}"
            saving = async_save(state, checkpoint_id=folder, process_group=saving_group)
        program.loss(model, [torch.ones(1, 1)]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        ended = time.time()
        if rank == 0:
            with log.open("a", encoding="utf-8") as file:
                print(json.dumps([ended, ended - began]), file=file)
        began = ended
