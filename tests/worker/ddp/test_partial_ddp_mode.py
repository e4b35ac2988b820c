"""`enable()` in only some ranks, without DDP, and under launchers other than one torchrun."""

import socket

import pytest
from message_facts import mentions
from torch_features import needs_fsdp2_on_cpu

pytestmark = pytest.mark.integration

NO_DDP = "without a DistributedDataParallel model"


@pytest.mark.parametrize(("steps", "missing"), [((0, None), 1), ((None, 0, 0), 0), ((0, 3), 1), ((3, 2), 0)])
def test_ranks_that_do_not_all_enable_in_one_step_train_as_plain_ddp(launch, steps, missing):
    script = f"""
    model = wrap()
    for step in range(6):
        if step == {steps}[rank]:
            enable()
        train(model, 1)
    """
    output = launch(script, [{}] * len(steps))
    assert mentions(output, "plain DDP", f"rank {missing} did not", "enable() in every rank")
    assert output.count("backupsync:") == 1


@pytest.mark.parametrize(("first", "static_graph"), [(1, False), (2, False), (0, True)])
def test_a_rank_that_announces_itself_for_the_next_step_is_not_counted(launch, first, static_graph):
    output = launch(f"""
    from backupsync_worker.ddp.agreement import AgreeingHooks

    files = dist.FileStore("order", 2)
    agree, announce = AgreeingHooks._reach_agreement, AgreeingHooks._announce
    if rank == 0:
        AgreeingHooks._reach_agreement = lambda *given: (files.wait(["announced"]), agree(*given))[1]
    else:
        AgreeingHooks._announce = lambda hooks: (announce(hooks), files.set("announced", "1"))
    model = wrap(static_graph={static_graph})
    train(model, {first} + rank)
    enable()
    train(model, 3 - rank)
    """)
    assert mentions(output, "plain DDP", "rank 1 did not")


@pytest.mark.parametrize("backward", ["(one + two).backward()", "one.backward(); two.backward()"])
def test_a_rank_that_enables_between_the_forward_passes_of_two_models_hangs_nobody(launch, backward):
    output = launch(f"""
    first, second = wrap(), wrap()
    if rank == 0:
        enable()
    for _ in range(3):
        one = first(torch.ones(1, 1)).sum()
        enable()
        two = second(torch.ones(1, 1)).sum()
        {backward}
    assert first.module.weight.grad.item() == second.module.weight.grad.item() == 3
    """)
    assert mentions(output, "plain DDP", "enable() in every rank")


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ("for _ in range(25): torch.ones(1, requires_grad=True).sum().backward()", NO_DDP),
        ("", "no effect"),
        ("torch._dynamo.config.optimize_ddp = 'python_reducer'; wrap()", "standard reducer"),
    ],
)
def test_enable_without_effect_is_reported_although_rank_0_has_not_called_it(launch, script, cause):
    assert mentions(launch(f"if rank: enable()\n{script}"), cause)


def test_all_ranks_can_enable_after_training_has_begun(launch):
    output = launch("model = wrap(); train(model, 2); enable(0); train(model, 3)")
    assert mentions(output, "3 iterations")


def test_ranks_agree_although_they_have_sent_and_computed_different_things(launch):
    script = """
    enable(0)
    model = wrap()
    if rank == 0:
        with model.no_sync():
            model(torch.ones(1, 1))
    dist.monitored_barrier()
    train(model, 3)
    """
    assert mentions(launch(script, [{}] * 3), "3 iterations")


@pytest.mark.parametrize(
    ("wrapping", "exchange", "kind"),
    [
        ("", "", "independent copies"),
        ("", "dist.all_reduce(model.weight.grad)", "manual all-reduce"),
        pytest.param(
            "torch.distributed.fsdp.fully_shard(model, mesh=dist.init_device_mesh('cpu', (2,)))",
            "",
            "FSDP",
            marks=needs_fsdp2_on_cpu,
        ),
    ],
)
def test_a_script_without_ddp_is_told_once_while_it_runs(launch, wrapping, exchange, kind):
    output = launch(f"""
    enable()
    model = torch.nn.Linear(2, 2)
    {wrapping}
    for step in range(25):
        model(torch.ones(1, 2)).sum().backward()
        {exchange}
        print("step", step)
    """)
    assert mentions(output, NO_DDP, "no effect", kind, "wrap the model")
    assert output.partition("backupsync: warning")[0].endswith("step 8\n")
    assert output.count("backupsync: warning") == 1


def test_a_few_passes_before_ddp_and_many_after_it_cause_no_warning(launch):
    output = launch("""
    enable(0)
    for plain in (9, 20):
        for _ in range(plain):
            torch.ones(1, requires_grad=True).sum().backward()
        train(wrap(), 2)
    """)
    assert mentions(output, "4 iterations")
    assert "warning" not in output


def test_enable_after_the_last_step_says_that_it_had_no_effect(launch):
    output = launch("model = wrap(); train(model, 2); enable(); model(torch.ones(1, 1))")
    assert mentions(output, "no effect", "enable()", "before training")


def test_a_model_that_cannot_be_skipped_gets_only_that_warning(launch):
    output = launch("enable(); torch._dynamo.config.optimize_ddp = 'python_reducer'; wrap()")
    assert mentions(output, "standard reducer")
    assert output.count("backupsync:") == 1


SHOWS_SETTINGS = """
from backupsync.ddp import standalone
from backupsync_worker.ddp.connection import Connection

def settings(*fields, original=standalone.Settings):
    given = original(*fields)
    print(f"{given.listen} {given.workers} workers, b={given.backups}, {given.skip_policy}")
    return given

def connect(connection, credentials, original=Connection.open):
    print(f"rank {rank} connects to {credentials.endpoint}")
    original(connection, credentials)

standalone.Settings, Connection.open = settings, connect
"""


@pytest.mark.parametrize(
    ("other", "listens"), [("localhost", "tcp://127.0.0.1:0"), ("127.0.0.2", "tcp://*:0")]
)
def test_each_rank_reaches_the_aggregator_at_its_own_master_address(launch, other, listens):
    script = SHOWS_SETTINGS + "enable(skip_policy='IterationTime'); train(wrap(), 2)"
    output = launch(script, [{"MASTER_ADDR": "localhost"}, {"MASTER_ADDR": other}])
    assert mentions(output, listens, "IterationTime")
    assert mentions(output, "rank 1 connects", socket.gethostbyname(other))
    assert mentions(output, "worker 1 skipped 0 of 2")


def test_an_elastic_job_that_has_shrunk_lowers_b(launch):
    torchrun = {"TORCHELASTIC_RUN_ID": "a", "TORCHELASTIC_MAX_RESTARTS": "3", "WORLD_SIZE": "2"}
    script = SHOWS_SETTINGS + "enable(2); train(wrap(), 2)"
    output = launch(script, LOCAL_WORLD_SIZE="1", GROUP_WORLD_SIZE="2", **torchrun)
    assert mentions(output, "backup_workers = 2", "lowered to 1", "more ranks")
    assert mentions(output, "2 workers", "b=1", "Throughput")


@pytest.mark.parametrize(("options", "warnings"), [("", 1), ("shuffles=True", 0)])
def test_a_script_without_a_sampler_is_told_once_to_declare_its_shuffling(launch, options, warnings):
    output = launch(f"enable({options}); train(wrap(), 6)")
    assert output.count("enable(shuffles=True)") == warnings
