"""torchrun's static rendezvous, also for a torch that was built without libuv, such as Debian's."""

import os

from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import RendezvousInfo, RendezvousStoreInfo
from torch.distributed.elastic.rendezvous.static_tcp_rendezvous import StaticTCPRendezvous


class Rendezvous(StaticTCPRendezvous):
    """Without libuv, rank 0 hosts the script's TCPStore, since clients of the agent's ignore USE_LIBUV."""

    _has_libuv = True

    @property
    def use_agent_store(self) -> bool:
        """Whether the ranks share the torchrun agent's TCPStore, which they do unless torch lacks libuv."""
        return self._has_libuv

    def next_rendezvous(self) -> RendezvousInfo:
        """Wait until all workers have joined the rendezvous, and retry without libuv if torch lacks it."""
        try:
            return super().next_rendezvous()
        except RuntimeError as error:
            if "without libuv" not in str(error):
                raise
        self._has_libuv = False
        os.environ["USE_LIBUV"] = "0"
        host = self.master_addr
        is_server = self.rank == 0
        store = TCPStore(host, self.master_port, self.world_size, is_server, self.timeout, use_libuv=False)
        return RendezvousInfo(
            store, self.rank, self.world_size, RendezvousStoreInfo.build(self.rank, store, host)
        )
