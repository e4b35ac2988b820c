"""The socket directory and port of a local run, and its start-up display."""

import socket
import tempfile
from pathlib import Path

import pytest
from message_facts import mentions

from backupsync_client.local.sockets import reserved_port


def test_a_slow_start_is_explained_and_a_killed_command_leaves_no_directory(job):
    (job.directory / "large.py").write_text("import time\nprint('shard 1 of 9', flush=True)\ntime.sleep(600)")
    with tempfile.TemporaryDirectory() as short:
        job.write(program={"entrypoint": "large:Large"}).start(TMPDIR=short)
        job.wait(lambda: mentions(job.output, "loading", "worker 0", "shard 1 of 9"))
        assert any(Path(short).iterdir())
        job.kill(job.engine.pid)
        job.wait(lambda: not any(Path(short).iterdir()), ended_is_failure=False)


def test_a_taken_port_is_replaced_by_one_reserved_for_the_aggregator(free_port):
    taken, hold = free_port
    with hold(), reserved_port(taken, any_other=True) as port, socket.socket() as other:
        assert port != taken
        with pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        socket.create_server(("127.0.0.1", port)).close()
