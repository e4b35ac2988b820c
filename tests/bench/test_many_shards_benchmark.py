"""The benchmark `many-shards` has GPT-2's tensors, and runs its jobs."""


def test_the_model_has_the_size_of_gpt2(bench):
    assert sum(bench("figures.many_shards").GPT2) == 124_439_808


def test_every_row_is_measured(bench, tmp_path, monkeypatch):
    many_shards = bench("figures.many_shards")
    small = {"GPT2": (1 << 16,) * 3, "FEW": 2, "MANY": 3, "FURTHER_WORKERS": 1, "WARM_UP": 1, "ITERATIONS": 1}
    for name, value in small.items():
        monkeypatch.setattr(many_shards, name, value)
    rows = many_shards.measure(bench("harness.measurement").Config(tmp_path, repeats=1))
    few_messages, many_messages, worker, overlapped, _ = (row.median for row in rows)
    assert (few_messages, many_messages) == (2, 3)
    assert min(worker, overlapped) > 0
    assert (tmp_path / "many-shards.json").exists()
