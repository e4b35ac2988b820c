"""Roles that grow while the job runs: tensors are laid out anew, and members told before it matters."""

from backupsync.wire import messages as wire
from backupsync.wire.memory import SharedMemory
from backupsync.wire.roles import union
from backupsync.wire.schema import ITEM_BYTES, Schema, shared_buffers
from backupsync_aggregator.checkpoints.growth import grown
from backupsync_aggregator.network.admission import Rejected
from backupsync_aggregator.network.peers import Peer
from backupsync_aggregator.network.post import Post
from backupsync_aggregator.tensors.model_state import ModelState


def with_roles(model: ModelState, theirs: Schema) -> ModelState:
    """Return the job's state with what a member says of the tensors' roles; itself where that is nothing new.

    Raises Rejected for tensors of another model.
    """
    try:
        schema = union(model.schema, theirs)
    except ValueError as error:
        raise Rejected(wire.RefusalCode.MALFORMED, f"these are not the job's tensors: {error}") from error
    if schema.hash == model.schema.hash:
        return model
    larger = grown(model, schema)
    larger.rate = model.rate
    if model.shared_memory is not None:
        larger.share()
    return larger


def tell_layout(peer: Peer, model: ModelState, post: Post, dtype: str) -> bool:
    """Tell a member how the job's tensors are laid out, unless it knows; say whether it did not.

    Parameters that it holds are of no use to it then. One that writes its gradients gets other memory for it.
    """
    if peer.layout == model.schema.hash:
        return False
    if peer.memory is not None:
        peer.memory = SharedMemory(shared_buffers(model.schema, ITEM_BYTES[dtype])[1])
    post.send(peer, wire.Layout(model.schema.entries, peer.memory.region if peer.memory else None))
    peer.layout, peer.frozen_sent, peer.version = model.schema.hash, False, None
    return True
