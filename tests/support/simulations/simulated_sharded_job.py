"""A job with shards on the simulated network. The test takes the place of the backend."""

import tempfile
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch
from torch import nn

from backupsync.protocol.control_api import Desired, DesiredMember, DesiredShard
from backupsync.protocol.launch_config import AggregatorLaunch, ShardLaunch, WorkerLaunch
from backupsync.protocol.wire.shard_messages import GradientChunk
from backupsync.spec import BackupSyncJob
from backupsync.spec.short_forms import with_shards
from backupsync.trace import read_trace
from backupsync_aggregator import main
from backupsync_aggregator.service import service
from backupsync_aggregator.shard import main as shard_main
from backupsync_aggregator.shard.server import ShardServer
from backupsync_worker.connection.membership import Membership, ModelInfo
from backupsync_worker.connection.shards import ShardedMembership, ShardsUnreachable
from backupsync_worker.optimizer.description import record_arguments
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.runtime.signals_and_restart import StopRequest
from backupsync_worker.telemetry.logged_values import LoggedValues
from backupsync_worker.telemetry.metrics import WorkerMetrics
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.training.evaluation import Evaluator
from backupsync_worker.training.step_runner import StepRunner
from backupsync_worker.training.worker_loop import WorkerLoop
from simulations.simulated_network import Network

KEY = bytes(range(32))
AGGREGATOR = "aggregator"
TIMEOUT = 200
"""Simulated seconds. A heartbeat takes 60, so that the heartbeat threads, which use real time, stay idle."""


class Tensors(nn.Module):
    """`wide` takes two chunks, `small` fits on one shard, and `late` starts frozen. Each rank's differ."""

    def __init__(self, rank: int, *, adapter: bool = False) -> None:
        """An `adapter` trains only `small`, so that the other shards hold only frozen tensors."""
        super().__init__()
        values = partial(torch.randn, generator=torch.Generator().manual_seed(rank))
        self.wide, self.small = nn.Parameter(values(30, 50), not adapter), nn.Parameter(values(8))
        self.late, self.fixed = nn.Parameter(values(200), False), nn.Parameter(values(100), False)
        self.register_buffer("mean", values(16))

    def forward(self) -> torch.Tensor:
        return sum(parameter.square().mean() for parameter in self.parameters())


class Program:
    """What the workers run."""

    dataset = None
    """If there is one, `loss` reads its batch from `ShardedJob.steps`."""

    def model(self, rank: int) -> nn.Module:
        return Tensors(rank)

    def loss(self, model: nn.Module, rank: int, step) -> torch.Tensor | None:
        """None returns the mini-batch to the aggregator."""
        return model()

    def evaluate(self, model: nn.Module, iteration: int) -> float:
        return float(model())


class ShardedJob:
    """Real replicas, which start in their first turn."""

    def __init__(
        self,
        program=None,
        *,
        shards=3,
        workers=2,
        backups=0,
        wire=None,
        mirrors=None,
        fields=None,
        auto=False,
        **sections,
    ) -> None:
        self.program, self.network = program or Program(), Network()
        self._folder, self._patches = tempfile.TemporaryDirectory(), pytest.MonkeyPatch()
        self.folder = Path(self._folder.name)
        (self.folder / "key").write_text(KEY.hex())
        timing = {"heartbeatSeconds": 60, "timeoutSeconds": TIMEOUT, "stallSeconds": 1e6}
        aggregation = {
            "shards": shards or None,
            "workers": workers,
            "backupWorkers": backups,
            "mirrorShards": mirrors,
        }
        aggregation |= {"wire": {"chunkBytes": 4096, "transport": "Tcp"} | timing | (wire or {})}
        aggregation |= {"belowQuorum": {"deadlineSeconds": 80_000}, "nonFiniteLimit": 100} | (fields or {})
        self.job = job_with(aggregation, sections)
        if auto:
            self.job = with_shards(self.job, shards)
        self.spec, self.attempts = self.job.spec, dict.fromkeys(range(shards), 1)
        self.desired = Desired(
            term=0,
            generation=1,
            members=tuple(DesiredMember(rank, 1) for rank in range(workers + backups)),
            workers=workers,
            backup_workers=backups,
            shards=tuple(DesiredShard(index, 1) for index in range(shards)),
        )
        self.checkpoints: str | None = None
        self.shards_write = False
        self.servers: dict[str, ShardServer] = {}
        self.signals: dict[str, SimpleNamespace] = {}
        self.models: dict[int, nn.Module] = {}
        self.steps: dict[int, StepRunner] = {}
        self.metrics: dict[int, WorkerMetrics] = {}
        self.on_service = lambda _: None
        self.epoch, self._starts, self.service = 0, Counter(), None
        self.network.on_sent = lambda _, message: isinstance(message, GradientChunk) and self.network.pause()
        self._patches.setattr(service, "control_server_of", lambda *_: SimpleNamespace(close=lambda: None))
        self._patches.setattr(main, "Service", self._create_service)
        self._patches.setattr(shard_main, "ShardServer", self._create_server)

    def __enter__(self) -> "ShardedJob":
        return self

    def __exit__(self, *_: object) -> None:
        self.network.close()
        self._patches.undo()
        self._folder.cleanup()

    def start(self) -> "ShardedJob":
        """Start all replicas. Worker 0 provides the initial parameters."""
        self.start_aggregator()
        for index in self.attempts:
            self.start_shard(index)
        self.start_worker(0)
        self.network.run_until(lambda: self.store is not None or self.loss)
        for member in self.desired.members[1:]:
            self.start_worker(member.rank)
        return self

    def start_aggregator(self) -> None:
        self.epoch, self.service = self.epoch + 1, None
        launch = AggregatorLaunch(
            **self._shared("ipc://workers"),
            epoch=self.epoch,
            desired=msgspec.to_builtins(self.desired),
            shard_endpoint="ipc://shards",
            checkpoint_directory=self.checkpoints,
            trace_file=str(self.folder / "trace.jsonl"),
        )
        self.network.start(AGGREGATOR, lambda: main._serve(launch)).take_turn()

    def start_shard(self, index: int, **changes):
        name, place = self.shard(index), self.checkpoints if self.shards_write else None
        launch = ShardLaunch(
            **self._shared("ipc://shards"),
            index=index,
            attempt=self.attempts[index],
            listen=f"ipc://{name}",
            checkpoint_directory=place,
        )
        self.signals[name] = SimpleNamespace(count=0)
        shard = shard_main.Shard(msgspec.structs.replace(launch, **changes), self.signals[name], None)
        return self.network.start(name, shard.run)

    def start_worker(self, rank: int):
        launch = WorkerLaunch(**self._shared("ipc://workers"), rank=rank, attempt=1, start=self._starts[rank])
        self._starts[rank] += 1
        return self.network.start(f"worker {rank}", partial(self._work, launch))

    def shard(self, index: int) -> str:
        """The name of the newest attempt's process."""
        return f"shard {index}.{self.attempts[index]}"

    def desire(self, **changes) -> None:
        self.desired = msgspec.structs.replace(
            self.desired, generation=self.desired.generation + 1, **changes
        )
        self.service._mailbox.submit(self.desired)
        self.network.now += 0.001

    def add_attempt(self, index: int) -> str:
        """List and start another attempt of a shard, which begins a move."""
        self.attempts[index] += 1
        self.desire(shards=(*self.desired.shards, DesiredShard(index, self.attempts[index])))
        return self.start_shard(index).name

    def freeze(self, name: str) -> None:
        """Stop a shard, and skip the time in which it misses its heartbeats."""
        self.network.frozen.add(name)
        for link in self.parts.links.connected:
            if name_of(link) == name:
                inbox = self.parts.links.socket.inbox
                self.network.run_until(lambda inbox=inbox: not inbox)
                link.silent_seconds = 2 * self.spec.aggregation.wire.heartbeat_seconds + 1

    def terminate_aggregator(self) -> None:
        self.service._loop._parts.stop.count += 1

    def train(self, iterations: int) -> None:
        goal = self.iteration + iterations
        self.network.run_until(lambda: self.iteration >= goal or self.ended or self.loss)
        assert not self.loss

    def finish(self, outcome: str = "Succeeded") -> None:
        """Run until the job has ended with `outcome` and the workers have exited."""
        workers = [one for name, one in self.network.processes.items() if name.startswith("worker")]
        self.network.run_until(lambda: self.loss or not any(one.alive for one in workers))
        assert (self.loss, self.status.phase) == ("", outcome)

    def exit_code(self, name: str):
        self.network.run_until(lambda: not self.network.processes[name].alive)
        return self.network.processes[name].result

    def lines(self, kind: type) -> list:
        self.service._recorder.flush()
        return [line for line in read_trace(self.folder / "trace.jsonl") if isinstance(line, kind)]

    @property
    def store(self):
        return self.service._executor.store

    @property
    def iteration(self) -> int:
        return self.service._round.iteration

    @property
    def ended(self) -> bool:
        return self.service._executor.finished is not None

    @property
    def loss(self) -> str:
        return self.service._shards.lost_shard if self.attempts else ""

    @property
    def live(self) -> list[str]:
        """The processes that serve the parts."""
        return [name_of(part.primary) for part in self.parts.all]

    @property
    def mirrored(self) -> bool:
        """Whether every part has two up-to-date copies, on processes that are running."""
        running = {name for name, one in self.network.processes.items() if one.alive} - self.network.frozen
        copies = ({part.primary, *self.parts.up_to_date(part)} for part in self.parts.all)
        return all(len(running & set(map(name_of, links))) >= 2 for links in copies)

    @property
    def parts(self):
        return self.service._shards.parts

    @property
    def status(self):
        return self.service._loop._parts.publisher.status(self.service._round, self.service._real_clock.now())

    def _shared(self, endpoint: str) -> dict:
        manifest, key = self.job.model_dump(by_alias=True, mode="json"), str(self.folder / "key")
        return {"job": "simulated", "uid": "uid", "manifest": manifest, "key_file": key, "endpoint": endpoint}

    def _create_service(self, *arguments):
        self.service = service.Service(*arguments)
        self.on_service(self.service)
        return self.service

    def _create_server(self, *arguments) -> ShardServer:
        server = self.servers[self.network.current.name] = ShardServer(*arguments)
        return server

    def _work(self, launch: WorkerLaunch) -> object:
        spec, wire = self.spec, self.spec.aggregation.wire
        metrics = self.metrics[launch.rank] = WorkerMetrics()
        model = self.models[launch.rank] = self.program.model(launch.rank)
        kind = ShardedMembership if self.attempts else Membership
        member = kind(launch, spec, metrics, StopRequest())
        with ExitStack() as stack:
            stack.callback(member.close, "the program ended")
            flat = FlatModel(model, wire.gradient_dtype, wire.chunk_bytes)
            flat.wire_dtype = flat.schema.wire_for(wire).gradient_dtype
            flat.changes.custom_loop = True

            def evaluate(copy: nn.Module) -> dict[str, float]:
                self.network.pause()
                return {"loss": self.program.evaluate(copy, loop._newest_seen_iteration)}

            loop = WorkerLoop(launch, spec, member, flat, Evaluator(flat, evaluate, spec), None)
            steps = StepRunner(spec, member, flat, loop, LoggedValues(member.notice, metrics.logged))
            stack.callback(steps.leave_step)
            if spec.has_program_optimizer:
                record_arguments()
                loop.optimizer = ProgramOptimizer(self.program.optimizer(model, launch.rank), model)
                member.join(loop.model_info())
            elif self.program.dataset is None:
                member.join(ModelInfo(flat.schema, flat.initial, lambda: None, flat.frozen()))
            else:
                loop.use(self.program.dataset)
                member.join(loop.model_info())
            try:
                self._train(steps, model, launch.rank)
            except (ShardsUnreachable, ConnectionError) as error:
                return error
        return loop.exit_code

    def _train(self, steps: StepRunner, model: nn.Module, rank: int) -> None:
        self.steps[rank] = steps
        while (step := steps.begin_step()) is not None:
            if (loss := self.program.loss(model, rank, step)) is None:
                steps.interrupt()
                continue
            self.network.pause()
            steps.backward(loss)
            steps.end_step()


def name_of(link) -> str:
    return f"shard {link.hello.index}.{link.hello.attempt}"


def job_with(aggregation: dict, sections: dict) -> BackupSyncJob:
    training = {"iterations": 1000, "batchSize": 4, "optimizer": {"name": "SGD", "lr": 0.1, "momentum": 0.5}}
    spec = {"program": {"entrypoint": "program:Program"}, "aggregation": aggregation, **sections}
    spec["training"] = training | sections.get("training", {})
    head = {
        "apiVersion": "backupsync.dev/v1alpha1",
        "kind": "BackupSyncJob",
        "metadata": {"name": "simulated"},
    }
    return BackupSyncJob.model_validate(head | {"spec": spec})
