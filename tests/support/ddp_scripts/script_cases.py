"""Scripts for two real ranks that look inside DDP mode. The fixture `launch_case` runs one of the functions.

`wrap` returns a new DDP model, and `train(model, steps)` trains it.
"""

import datetime
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from backupsync.ddp import balance, enable
from backupsync_worker.ddp.measurement import heartbeat
from backupsync_worker.ddp.measurement.host_times import HostTimes
from backupsync_worker.ddp.start import Rank
from ddp_scripts.pretended_work import RankClock

POLL_SECONDS = 0.05


def own_position():
    """Look at the calling thread from another one, as the heartbeats do."""
    with ThreadPoolExecutor() as pool:
        return pool.submit(Rank.current.monitor.position).result()


def print_inside_loader(look):
    """Print what `look` sees inside a loader, before the rank counts as idle and after."""
    for idle_seconds in (600, 0):
        heartbeat.IDLE_SECONDS = idle_seconds
        print(f"after {idle_seconds} s:", *DataLoader([1], collate_fn=lambda _: look()))


def one_rank_is_stuck_in_its_loader(wrap, train):
    rank = dist.get_rank()
    heartbeat.IDLE_SECONDS = 0
    files = dist.FileStore("seen", 2)
    model = wrap()
    monitor = heartbeat.RankMonitor("", HostTimes(), lambda warning: print(warning.message))
    train(model, 2)
    started_before = monitor.heartbeat().position.started
    release = threading.Event()

    def is_stuck(position):
        if rank == 1:
            return position.in_loader and not position.collective
        is_in_all_reduce = position.collective.startswith("all_reduce") or not position.recorded
        return position.started != started_before and is_in_all_reduce

    def watch():
        while not is_stuck(position := monitor.heartbeat().position):
            time.sleep(POLL_SECONDS)
        print(f"rank {rank}: {position.collective or position.in_loader}")
        files.set(str(rank), "1")
        files.wait(["0", "1"])
        release.set()

    watcher = threading.Thread(target=watch)
    watcher.start()
    if rank == 1:
        list(DataLoader([1], collate_fn=lambda _: release.wait()))
    train(model, 1)
    watcher.join()


def one_rank_waits_for_a_message(wrap, train):
    enable(0)
    train(wrap(), 2)
    files = dist.FileStore("seen", 2)
    message = torch.ones(1)

    def watch():
        while not Rank.current.monitor.position().collective.startswith(("Work.wait", "recv")):
            time.sleep(POLL_SECONDS)
        files.set("waits", "rank 0 waits")

    if dist.get_rank() == 0:
        watcher = threading.Thread(target=watch, daemon=True)
        watcher.start()
        dist.irecv(message, 1).wait()
        watcher.join()
    else:
        print(files.get("waits"))
        dist.send(message, 0)


def one_rank_works_during_a_collective(wrap, train):
    enable(0)
    train(wrap(), 2)
    files = dist.FileStore("seen", 2)
    flag = torch.zeros(1)

    def is_waiting():
        position = own_position()
        return bool(position.collective) or not position.recorded

    if dist.get_rank() == 1:
        posted = dist.broadcast(flag, 0, async_op=True)
        print_inside_loader(is_waiting)
        files.set("looked", "1")
        posted.wait()
    else:
        files.get("looked")
        dist.broadcast(flag, 0)


def the_loaders_keep_delivering(wrap, train):
    enable(0)
    train(wrap(), 2)
    print_inside_loader(lambda: own_position().in_loader)


def each_rank_has_a_fake_group(wrap, train):
    from torch.testing._internal.distributed import fake_pg  # noqa: F401 -- it registers the backend

    for member in range(dist.get_world_size()):
        dist.new_group([member], backend="fake")
    enable(0)
    train(wrap(), 6)
    assert Rank.current.monitor.heartbeat().progress


def every_kind_of_backward_pass(wrap, train):
    enable(0)
    train(wrap(), 2)
    progress = Rank.current.hooks.reporter.host.progress
    x = torch.ones(1, requires_grad=True)
    compiled = torch.compile(lambda x: x.square(), backend="aot_eager")
    for differentiate in (torch.autograd.grad, lambda y, x: y.backward()):
        for function in (torch.square, compiled):
            y = function(x)
            operations_before = progress.operations
            differentiate(y, x)
            assert progress.operations > operations_before


def a_balanced_loader_serves_two_process_groups(wrap, train):
    rank = dist.get_rank()
    world = dist.get_world_size()
    clock = RankClock().install()
    enable(0)
    data = torch.ones(160, 1)
    loader = balance(DataLoader(data, 8, sampler=DistributedSampler(data)), max_batch_size=12)
    for fold in range(2):
        dist.barrier()
        dist.destroy_process_group()
        assert {(len(x), loader.weight) for x in loader} == {(8, 1)}
        store = dist.FileStore(f"fold-{fold}", world)
        timeout = datetime.timedelta(seconds=60)
        dist.init_process_group("gloo", timeout=timeout, store=store, rank=rank, world_size=world)
        model = wrap()
        for _ in range(30):
            for x in loader:
                clock.work(len(x) * (1 + 3 * rank))
                (model(x).mean() * loader.weight).backward()
            if len(x) != 8:
                print(f"fold {fold} is balanced")
                break
