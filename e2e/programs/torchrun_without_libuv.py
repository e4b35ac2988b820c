#!/usr/bin/env python3
"""Replaces `torchrun` in the test cluster's worker image.

Debian's runs the system's Python, which lacks BackupSync, and its static rendezvous fails without libuv.
"""

from torch.distributed import run
from torch.distributed.elastic.rendezvous import static_tcp_rendezvous
from torch.distributed.launcher import api

from backupsync_worker.ddp.launch.rendezvous import Rendezvous

static_tcp_rendezvous.StaticTCPRendezvous = Rendezvous  # type: ignore[misc]
# The agent's store has the master port, so the script's store takes the one that the rendezvous chooses.
api._get_addr_and_port = lambda rdzv_parameters: (None, None)  # noqa: ARG005
run.main()
