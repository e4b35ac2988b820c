"""A DDP job with balanced batches."""

import yaml
from documents import job_document

from backupsync.trace import Gradient

SCRIPT = """
import pathlib, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
import backupsync.ddp

dist.init_process_group("gloo")
data, rank, sizes = torch.ones(96, 3, 1), dist.get_rank(), []
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
while len(set(sizes)) < 2 and len(sizes) < 300:
    loader = backupsync.ddp.balance(DataLoader(data, 8, sampler=DistributedSampler(data)), max_batch_size=12)
    for x in loader:
        sizes.append(len(x))
        time.sleep(0.01 * len(x) * rank)
        (model(x.transpose(0, 1)).mean() * loader.weight).backward()
pathlib.Path(f"sizes-{rank}").write_text(str(sizes))
dist.destroy_process_group()
"""


def test_the_trace_has_the_real_sizes_with_a_new_loader_per_epoch_and_the_batch_in_dimension_1(job):
    (job.directory / "train.py").write_text(SCRIPT)
    aggregation = {"workers": 2, "backupWorkers": 0}
    spec = {"program": {"script": "train.py", "ddp": True}, "aggregation": aggregation, "training": {}}
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    assert job.run() == 0, job.explain()
    for rank in range(2):
        sizes = [line.examples for line in job.trace if isinstance(line, Gradient) and line.rank == rank]
        assert str(sizes) == (job.directory / f"sizes-{rank}").read_text()
    assert sizes[-1] < 8
