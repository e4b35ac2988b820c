"""Simulates machines with rate-limited network namespaces, and starts jobs on them like pods.

Requires root and Linux. Deleting the namespaces removes everything.
"""

import ctypes
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace
from programs.paced_model import SLOWDOWN_VARIABLE

from backupsync.protocol.control_api import Desired, DesiredMember, DesiredShard
from backupsync.protocol.launch_config import (
    NODE_VARIABLE,
    AggregatorLaunch,
    Launch,
    ShardLaunch,
    WorkerLaunch,
    to_environment,
)
from backupsync.spec import BackupSyncJob
from backupsync_operator.render.containers import shard_threads
from harness.interleaving import Side, Start, Timing, endless, process_group, traced_timings
from harness.local_runs import environment
from harness.side_processes import Call

T = TypeVar("T")
PREFIX: Final = "backupsync-bench"
SWITCH: Final = f"{PREFIX}-switch"
SUBNET: Final = "10.203.0"
BURST_SECONDS: Final = 0.004
"""The token bucket's burst: the traffic between two ticks of a slow kernel clock."""
PORT: Final = 5555
KEY: Final = "key"
TRACE: Final = "trace.jsonl"
SHARD_PORT_OFFSET: Final = 1000
"""The aggregator listens for its shards this far above its port for workers."""
RENDEZVOUS_PORT_OFFSET: Final = 2000
"""The same for the rendezvous of a DDP job, on the first machine."""
IDLE_BYTES: Final = 10_000
"""Links that carry less than this in `IDLE_SECONDS` are idle."""
IDLE_SECONDS: Final = 0.05
_CLONE_NEWNET: Final = 0x40000000
_MODULES: Final = {
    WorkerLaunch: "backupsync_worker.main",
    AggregatorLaunch: "backupsync_aggregator.main",
    ShardLaunch: "backupsync_aggregator.shard.main",
}


def address(machine: int) -> str:
    """Return the IPv4 address of a machine."""
    return f"{SUBNET}.{machine + 1}"


@contextmanager
def machines(count: int, gigabits: float, mtu: int = 1500, congestion: str | None = None) -> Iterator[None]:
    """Create `count` machines on one switch; `congestion` overrides the host's TCP congestion control."""
    _remove(count)
    try:
        _ip("netns", "add", SWITCH)
        _inside(SWITCH, "ip link add br0 type bridge")
        _inside(SWITCH, "ip link set br0 up")
        for machine in range(count):
            attach(machine, gigabits, mtu, congestion)
        yield
    finally:
        _remove(count)


def on_machine(
    machine: int,
    function: Callable[..., int | None],
    arguments: tuple[Any, ...],
    slowdowns: Mapping[int, float] | None = None,
) -> Call:
    """Return a call that runs on a machine. `slowdowns` are the factors of slow machines, for `Paced`."""
    variables = {"GLOO_SOCKET_IFNAME": "eth0", SLOWDOWN_VARIABLE: str((slowdowns or {}).get(machine, 1))}
    variables[NODE_VARIABLE] = _name(machine)
    variables["PYTHONPATH"] = environment()["PYTHONPATH"]  # the ranks of a DDP job are new interpreters
    return Call(_call_inside, (_name(machine), function, arguments), variables)


def call_on_machine(machine: int, function: Callable[[], T]) -> T:
    """Return the result of a function that runs in this process, but in a thread on a machine."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(_call_inside, _name(machine), function, ()).result()


def _call_inside(namespace: str, function: Callable[..., T], arguments: tuple[Any, ...]) -> T:
    with Path("/run/netns", namespace).open("rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace}")
    return function(*arguments)


def machine_group(calls: Sequence[Call], timings: Callable[[Path], list[Timing]]) -> Start:
    """Start processes on machines, with a job key in their directory."""

    @contextmanager
    def start(directory: Path) -> Iterator[Side]:
        write_key(directory)
        with process_group(calls, timings)(directory) as side:
            side.after_pause = partial(_wait_until_idle, side.pids)
            yield side

    return start


def write_key(directory: Path) -> bytes:
    """Create the key of the job that runs in this directory."""
    key, file = secrets.token_bytes(32), directory / KEY
    file.write_text(key.hex())
    file.chmod(0o600)
    return key


def _wait_until_idle(pids: Sequence[int]) -> None:
    """Wait while the kernel sends what paused processes have left in their socket buffers."""
    before = -IDLE_BYTES
    while (now := sum(map(_received_bytes, pids))) - before >= IDLE_BYTES:
        before = now
        time.sleep(IDLE_SECONDS)


def _received_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/net/dev").read_text(encoding="ascii").partition("eth0:")[2].split()[0])


def require() -> None:
    """Raise RuntimeError if this process cannot create machines."""
    if not available():
        raise RuntimeError("this benchmark needs root and iproute2 to create rate-limited network namespaces")


def available() -> bool:
    """Whether this process has the tools and privileges to create namespaces."""
    if not all(map(shutil.which, ("ip", "tc", "unshare"))):
        return False
    return subprocess.run(["unshare", "--net", "true"], check=False, capture_output=True).returncode == 0


def _name(machine: int) -> str:
    return f"{PREFIX}-{machine}"


def attach(machine: int, gigabits: float, mtu: int, congestion: str | None) -> None:
    """Create a machine and rate-limit both directions of its link."""
    name, port = _name(machine), f"port{machine}"
    _ip("netns", "add", name)
    _ip("link", "add", "eth0", "netns", name, "type", "veth", "peer", "name", port, "netns", SWITCH)
    limit_link(machine, gigabits, mtu)
    for place, card in ((name, "eth0"), (SWITCH, port)):
        _inside(place, f"ip link set {card} mtu {mtu} up")
    _inside(SWITCH, f"ip link set {port} master br0")
    _inside(name, "ip link set lo up")
    _inside(name, f"ip addr add {address(machine)}/24 dev eth0")
    if congestion is not None:
        _inside(name, f"ip route replace {SUBNET}.0/24 dev eth0 congctl {congestion}")


def limit_link(machine: int, gigabits: float, mtu: int) -> None:
    """Set the rate of both directions of a machine's link."""
    burst = max(int(gigabits * 1e9 / 8 * BURST_SECONDS), 2 * mtu)  # a larger packet would never pass
    bucket = f"tbf rate {gigabits:g}gbit burst {burst} latency 100ms"
    for place, card in ((_name(machine), "eth0"), (SWITCH, f"port{machine}")):
        _inside(place, f"tc qdisc replace dev {card} root {bucket}")


def cut_off(machine: int) -> None:
    """Remove a machine's link, so that no peer sees its connections close. `attach` creates a new machine."""
    _inside(SWITCH, f"ip link delete port{machine}")
    _ip("netns", "delete", _name(machine))


def _remove(count: int) -> None:
    for name in (*map(_name, range(count)), SWITCH):
        subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)


def _inside(name: str, command: str) -> None:
    _ip("netns", "exec", name, *command.split())


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


def start_job(
    name: str,
    program: dict[str, Any],
    aggregation: dict[str, Any],
    profile: dict[str, Any] | None = None,
    port: int = PORT,
    threads: int = 1,
    aggregator_machine: int | None = None,
    slowdowns: Mapping[int, float] | None = None,
) -> Start:
    """Start an endless job with each worker on its own machine, and the shards beside the workers.

    The aggregator has one more machine by default. The side's processes are workers, shards and aggregator.
    """
    placed = place_job(endless(program, aggregation), profile, port, threads, aggregator_machine)
    calls = [on_machine(machine, run_launch, (launch,), slowdowns) for machine, launch in placed]
    return machine_group(calls, lambda directory: traced_timings(name, directory / TRACE))


def place_job(
    manifest: dict[str, Any],
    profile: dict[str, Any] | None = None,
    port: int = PORT,
    threads: int = 1,
    aggregator_machine: int | None = None,
    first_machine: int = 0,
) -> list[tuple[int, Launch]]:
    """Return the machine and the launch configuration of each process of `start_job`."""
    model = BackupSyncJob.model_validate(manifest)
    sizes = model.spec.aggregation
    home = first_machine + sizes.total if aggregator_machine is None else aggregator_machine
    for_shards = f"tcp://{address(home)}:{port + SHARD_PORT_OFFSET}" if sizes.shard_replicas else None
    common: dict[str, Any] = {
        "job": model.metadata.name,
        "uid": secrets.token_hex(8),
        "manifest": model.model_dump(mode="json", by_alias=True),
        "key_file": KEY,
        "endpoint": f"tcp://{address(home)}:{port}",
    }
    desired = Desired(
        term=0,
        generation=1,
        members=tuple(DesiredMember(rank, 1) for rank in range(sizes.total)),
        workers=sizes.workers,
        backup_workers=sizes.backup_workers,
        shards=tuple(DesiredShard(index, 1) for index in range(sizes.shard_replicas)),
    )
    workers = [WorkerLaunch(rank=rank, attempt=1, injection=profile, **common) for rank in range(sizes.total)]
    if model.spec.is_ddp:
        rendezvous = f"{address(first_machine)}:{port + RENDEZVOUS_PORT_OFFSET}"
        workers = [replace(worker, rendezvous=rendezvous) for worker in workers]
    shards = [
        ShardLaunch(
            index=index,
            attempt=1,
            listen="tcp://*:0",
            threads=shard_threads(model.spec.central_optimizer, resources={}),
            **common | {"endpoint": for_shards},
        )
        for index in range(sizes.shard_replicas)
    ]
    server = AggregatorLaunch(
        epoch=1,
        desired=msgspec.to_builtins(desired),
        trace_file=TRACE,
        threads=threads,
        shard_endpoint=for_shards,
        **common,
    )
    return [
        *enumerate(workers, first_machine),
        *((first_machine + shard.index % sizes.total, shard) for shard in shards),
        (home, server),
    ]


def run_launch(launch: Launch) -> int:
    """Run a worker, shard or aggregator in this process."""
    os.environ.update(to_environment(launch))
    is_ddp = isinstance(launch, WorkerLaunch) and launch.rendezvous
    return int(
        import_module("backupsync_worker.ddp.launch.launcher" if is_ddp else _MODULES[type(launch)]).main(
            launch
        )
    )
