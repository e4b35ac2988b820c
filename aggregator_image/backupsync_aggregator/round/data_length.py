"""What workers say of the length of their data: the measure of an epoch, and a sign that it is the same."""

from backupsync.wire.messages import Commit
from backupsync_aggregator.round import events
from backupsync_aggregator.round.ending import end
from backupsync_aggregator.round.lines import noticed_line
from backupsync_aggregator.round.members import Seat
from backupsync_aggregator.round.state import State


def known(state: State, event: events.DataLength) -> None:
    """The job's first worker has said how long its data is; or the checkpoint does."""
    epochs, length = state.spec.training.epochs, event.batches_per_epoch
    if length is None and (every := state.spec.training.evaluation.every_epochs):
        message = (
            f"spec.training.evaluation.everyEpochs = {every}: the data has no length; set everyIterations "
            "instead, or pass a data set with a length to attach()"
        )
        end(state, "Failed", "EpochsUnknown", message)
    if length is None and state.spec.program.entrypoint is not None:
        # A stream is read in order: what is discarded of it is lost. A script may have no data at all.
        state.tickets.requeues = state.spec.aggregation.requeues(every_example=True)
    if state.batches_per_epoch is not None or length is None:
        return
    state.batches_per_epoch = length
    if epochs is None:
        return
    limit = epochs * length
    state.tickets.end_at(limit)
    for seat in state.roster.seats.values():
        if seat.reserved is not None and seat.reserved >= limit:
            seat.reserved = None


def compare(state: State, seat: Seat, length: int | None) -> None:
    """A worker says how long its data is: tickets mean something else where it is not as long as before."""
    before = state.batches_per_epoch
    if length is None or before is None or state.verdict is not None:
        return
    resumed, state.data_seen = state.origin.next_ticket > 0 and not state.data_seen, True
    if length == before:
        return
    steps = state.spec.aggregation.steps
    found = f"{length} mini-batches" if steps == 1 else f"{length} tickets of {steps} mini-batches"
    if not resumed:
        fact = f"the data set of worker {seat.member.rank} has {found}, that of others {before}"
        _notice(state, "DataDiffers", fact, "give every worker the same data, in the same order")
        return
    fact = f"a pass over the data has {found}, and had {before} when the job was stopped"
    if state.spec.training.epochs is None:
        state.batches_per_epoch = length
        _notice(state, "DataChanged", fact, "nothing, if data or batchSize were changed on purpose")
        return
    message = (
        f"{fact}: its epochs are counted in those; go on with the data of before, set `iterations` or "
        "`examples` instead of `epochs`, or start anew with --replace"
    )
    end(state, "Failed", "DataChanged", message)


def compare_batch(state: State, commit: Commit) -> None:
    """A mini-batch that is the whole data set, and still too small, is hardly what was meant."""
    size = state.spec.training.batch_size
    if state.batches_per_epoch == 1 and commit.examples < size:
        fact = f"batchSize is {size}, and the data set has {commit.examples} examples: each mini-batch is all"
        _notice(state, "BatchOfAllData", fact, "lower training.batchSize")
    elif state.batches_per_epoch == 1 and commit.examples <= state.spec.ticket_size - size:
        fact = (
            f"localSteps is {state.spec.aggregation.steps}, and a pass over the data has "
            f"{-(-commit.examples // size)} mini-batches: workers make only so many steps between exchanges"
        )
        _notice(state, "StepsBeyondData", fact, "lower aggregation.localSteps or training.batchSize")


def _notice(state: State, reason: str, fact: str, remedy: str) -> None:
    if reason not in state.noticed:
        state.noticed.add(reason)
        state.record(noticed_line(state, reason, fact, remedy))
