"""Loops as people write them train as they did before: alone to the bit, and in a job."""

import pytest
import torch

pytestmark = pytest.mark.integration

SAVE = "\ntorch.save([model.state_dict(), optimizer.state_dict()['state'], losses], 'result.pt')"
MIXED_PRECISION = """
model.insert(1, nn.Dropout(0.2))
optimizer, scaler, losses = torch.optim.AdamW(model.parameters()), torch.amp.GradScaler("cpu", 64.0), []
{prepare}
for i, (x, y) in enumerate(loader):
    with torch.autocast("cpu", torch.float16):
        {forward}
    {backward}
    losses.append(loss.detach())
    if i % 3 == 2:
        scaler.step(optimizer), scaler.update(), optimizer.zero_grad()
"""
GAN = """
generator, critic = nn.Linear(2, 3), model
model, losses = nn.ModuleList([generator, critic]), []
other = torch.optim.Adam(generator.parameters())
{prepare}
for x, _ in DataLoader(data, batch_size=8):
    for stepping, sign in ((optimizer, 1), (other, -1)):
        stepping.zero_grad()
        forward = lambda: sign * (critic(generator(x[:, :2])).mean() - critic(x).mean())
        {backward}
        stepping.step()
        losses.append(loss.item())
"""


def test_a_converted_script_gives_the_same_bits_without_a_job(scripts):
    before = MIXED_PRECISION.format(
        prepare="", forward="loss = mse_loss(model(x), y)", backward="scaler.scale(loss / 3).backward()"
    )
    after = MIXED_PRECISION.format(
        prepare="model, loader = prepare(model, loader, accumulate=3)",
        forward="loss = backward(lambda: mse_loss(model(x), y), scaler=scaler)",
        backward="",
    )
    expected = scripts.alone(before + SAVE)
    assert expected[1][0]["step"] == 5
    torch.testing.assert_close(scripts.alone(after + SAVE), expected, atol=0, rtol=0)


def test_alternating_optimizers_train_as_in_a_single_process(scripts):
    expected = scripts.alone(GAN.format(prepare="", backward="(loss := forward()).backward()") + SAVE)
    found = scripts.train(GAN.format(prepare="prepare(model)", backward="loss = backward(forward)") + SAVE)
    torch.testing.assert_close(found, expected, atol=1e-6, rtol=1e-6)
    assert scripts.warnings == set()


def test_the_script_may_change_its_model_and_create_its_scaler_after_prepare(scripts):
    """Without loss scaling, this float16 gradient would be zero."""
    found = scripts.train("""
        model, loader = prepare(model, loader)
        model[2] = nn.Linear(4, 1)
        model = torch.compile(model, backend="eager")
        assert prepare(model, loader) == (model, loader)
        scaler = torch.amp.GradScaler("cpu")
        x, y = next(iter(loader))
        with torch.autocast("cpu", torch.float16):
            backward(lambda: model._orig_mod(x).float().mean() * 2**-30, scaler=scaler)
        torch.save(model._orig_mod[2].bias.grad, "result.pt")
    """)
    assert found.item() == 2**-30


def test_a_parameter_that_only_the_chief_freezes_is_no_longer_trained(scripts):
    weights = scripts.train("""
        weights = []
        for x, y in prepare(model, DataLoader(data, batch_size=8))[1]:
            optimizer.zero_grad()
            backward(lambda: mse_loss(model(x), y))
            optimizer.step()
            weights.append([model[0].weight.sum().item(), model[2].weight.sum().item()])
            if is_chief():
                model[0].requires_grad_(False)
        torch.save(weights, "result.pt")
    """)
    assert [len(set(values)) for values in zip(*weights, strict=True)] == [1, 4]


def test_forked_loaders_read_a_dataset_of_the_script_and_see_its_changes(scripts):
    """The loop also gathers a step's batches before it computes them, which must not give it copies."""
    means = scripts.train("""
        from collections import namedtuple
        Example = namedtuple("Example", "x")

        class Numbers(Dataset):
            scale, transform = 1, staticmethod(lambda index: float(2**index))
            def __len__(self):
                return 4
            def __getitem__(self, index):
                return Example(torch.full((3,), self.opened * self.scale * self.transform(index)))

        def open_files(_):
            get_worker_info().dataset.opened = 1

        def forward(x):
            backupsync.log(x=x.mean())
            return model(x).mean()

        numbers, means = Numbers(), []
        loader = DataLoader(numbers, num_workers=2, worker_init_fn=open_files)
        model, loader = prepare(model, loader, accumulate=2)
        for epoch in range(3):
            batches = iter(loader)
            for pair in zip(batches, batches):
                for batch in pair:
                    backward(lambda: forward(batch.x))
                means.append(backupsync.logged_metrics()["x"])
                numbers.scale = 10
        torch.save(means, "result.pt")
    """)
    assert means == [1.5, 6, 15, 60, 15, 60]


def test_a_range_is_divided_between_workers_and_a_loop_may_fetch_ahead(scripts):
    steps = scripts.train(
        """
        def forward():
            backupsync.log(offset=current)
            return model(torch.full((3,), current + 1.0)).mean()

        offsets, steps = iter(prepare(model, range(0, 80, 10))[1]), []
        following = next(offsets)
        while (current := following) is not None:
            following = next(offsets, None)
            backward(forward)
            steps.append(backupsync.logged_metrics()["offset"])
        torch.save(steps, "result.pt")
        """,
        workers=2,
    )
    assert len(steps) == 4
    assert steps[0] == steps[1] == pytest.approx(5), "the first batches are used twice"
    assert steps[1] < steps[2] < steps[3]
    assert scripts.warnings == {"LoaderReadAhead"}


def test_workers_leave_the_chiefs_files_alone_and_warn_of_what_they_should_not_run(scripts):
    directory = scripts.job.directory
    (directory / "kept" / "checkpoint").mkdir(parents=True)
    scripts.train(
        """
        import shutil, numpy
        model.append(nn.SyncBatchNorm(1).eval()).insert(1, nn.Dropout())
        prepare(model, accumulate=2)
        for step in range(6):
            for x in torch.full((2, 2, 3), float(step)):
                backward(lambda: (Path("cache").write_text("forward"), model(x).mean() / 2)[1])
            model.eval(), model.train(), model[-1].eval()
            role = "chief" if is_chief() else "worker"
            with open("log.txt", "a") as log:
                log.write(role), log.flush(), os.fsync(log.fileno())
            torch.save(role, "result.tmp"), os.replace("result.tmp", "result.pt")
            numpy.savez(role, step=step)
            Path(f"{role}.txt").write_text(role)
            if not is_chief():
                Path("chief.txt").unlink(), shutil.rmtree("kept")
        """,
        workers=2,
    )
    assert (directory / "log.txt").read_text() == "chief" * 6
    assert {path.stem for path in (*directory.glob("*.npz"), *directory.glob("*.txt"))} == {"chief", "log"}
    assert (directory / "cache").exists()
    assert (directory / "kept" / "checkpoint").exists()
    assert scripts.warnings == {
        *("SavedOnWorker", "EvaluatedOnWorker", "LossDividedTwice", "SameMiniBatches"),
        "SyncBatchNormIsLocal",
    }


def test_a_script_that_takes_no_step_succeeds_and_evaluates_on_the_real_batches(scripts):
    examples = scripts.train(
        """
        steps = len(loader)
        model, loader = prepare(model, loader)
        with torch.no_grad():
            torch.save(torch.cat([x for x, _ in loader]), "result.pt")
        """,
        workers=2,
    )
    assert len(examples.unique(dim=0)) == 32
    assert "LengthBeforePrepare" in scripts.job.explain()


@pytest.mark.parametrize("loader_workers", [0, 1])
def test_a_change_to_the_dataset_takes_effect_in_the_same_epoch(scripts, loader_workers):
    script = f"""
        class Curriculum(Dataset):
            scale = 0
            def __len__(self):
                return 6
            def __getitem__(self, index):
                return data[index][0], data[index][1] * self.scale
        dataset, losses = Curriculum(), []
        model, loader = prepare(model, DataLoader(dataset, batch_size=2, num_workers={loader_workers}))
        for epoch in range(3):
            dataset.scale = epoch + 1
            for x, y in loader:
                optimizer.zero_grad()
                losses.append(backward(lambda: mse_loss(model(x), y)).item())
                optimizer.step()
        torch.save(losses, "result.pt")
    """
    expected = scripts.alone(script.replace("num_workers=1", "num_workers=0"))
    assert scripts.train(script) == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("only_the_chief", [True, False])
def test_local_frozen_parameters_of_the_chief_are_compared_with_the_workers(scripts, only_the_chief):
    script = f"""
        model[0].requires_grad_(False)
        if is_chief() or not {only_the_chief}:
            model[0].weight.fill_(0.5)
        model, loader = prepare(model, loader)
        for x, y in loader:
            optimizer.zero_grad()
            backward(lambda: mse_loss(model(x), y))
            optimizer.step()
        torch.save(None, "result.pt")
    """
    scripts.train(script, frozenParameters="Local")
    assert ("FrozenParametersDiffer" in scripts.warnings) == only_the_chief


def test_the_script_configures_its_own_logging(scripts):
    message = scripts.failure("""
        import logging
        logging.basicConfig(filename="train.log", level=logging.INFO, format="own %(message)s")
        if is_chief():
            logging.info("line")
            prepare(nn.DataParallel(model))
        backupsync.broadcast(None)
    """)
    assert (scripts.job.directory / "train.log").read_text() == "own line\n"
    assert "DataParallel" in message


def test_a_private_attribute_that_the_chief_fills_stays_on_the_workers(scripts):
    """Lightning keeps its table of metrics in such an attribute."""
    losses = scripts.train("""
        name, losses = "".join(["_", "table"]), []
        setattr(model, name, None)
        for x, y in prepare(model, DataLoader(data, 16))[1]:
            losses.append(backward(lambda: 0 * model(x).sum() + hasattr(model, name)).item())
            if is_chief():
                setattr(model, name, {1: object()})
        torch.save(losses, "result.pt")
    """)
    assert losses == [1, 1]
