"""Jobs whose script owns the checkpoints refuse the fields that choose among them."""

import pytest
from message_facts import mentions
from pydantic import ValidationError

from backupsync.spec import JobSpec


@pytest.mark.parametrize(("field", "value"), [("keepEverySeconds", 3600), ("resumeIteration", 0)])
def test_a_ddp_job_refuses_the_field(field, value):
    spec = {"program": {"script": "train.py", "ddp": True}, "aggregation": {"workers": 2}}
    JobSpec.model_validate(spec)
    with pytest.raises(ValidationError) as refusal:
        JobSpec.model_validate(spec | {"checkpoint": {field: value}})
    assert mentions(str(refusal.value), f"checkpoint.{field}")
    assert mentions(str(refusal.value), "program.ddp", "the script", "remove")
