"""Jobs with more workers than the open-file limit allows."""

import pytest
from message_facts import mentions

pytestmark = pytest.mark.integration


def test_a_hard_limit_is_named_with_its_remedy_before_anything_starts(job):
    job.write(aggregation={"workers": 400})
    assert job.start_cold(shell="ulimit -n 1024; exec RUN").finish() != 0
    assert mentions(job.output, "400 workers", "1264", "open files", "1024")
    assert "at most 320 workers" in job.output
    assert not job.home.exists


def test_compressed_workers_need_no_files_for_shared_memory(job):
    job.write(aggregation={"workers": 500, "wire": {"compression": "Int8"}})
    assert job.start_cold(shell="ulimit -n 1024; exec RUN").finish() != 0
    assert "at most 480 workers" in job.output


def test_workers_that_fit_the_hard_limit_train_and_cannot_be_scaled_beyond_it(job):
    job.write(
        aggregation={"workers": 4}, program={"args": {"step_seconds": 0.05}}, training={"iterations": 10**6}
    )
    job.start_cold(shell="ulimit -Sn 64; ulimit -Hn 76; exec RUN").wait_for_iteration(11)
    job.call("scale", job.name, "--workers", "5", "--local")
    job.wait(lambda: "at most 4 workers" in job.output)
    assert len(job.status.members) == 4
    job.interrupt()
    job.finish()
    assert job.status.phase == "Suspended", job.explain()
