"""A memory bank keeps the rows that each worker writes."""

from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL


def test_rows_that_one_of_two_workers_writes_are_kept_in_a_buffer_and_in_a_parameter(jobs):
    job = jobs("banks").write(
        program={"entrypoint": "memory_bank:Banks"}, training={"iterations": None, "epochs": 1}
    )
    assert job.run() == 0, job.explain()
    model = load_file(job.home.checkpoints / MODEL)
    assert model["as_buffer"].tolist() == [1.0] * 32
    assert model["as_parameter"].tolist() == [1.0] * 32
