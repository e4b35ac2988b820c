"""Remarks on what was learnt from: gradients refused, dropped or clipped, and the data behind them."""

from collections.abc import Iterator
from typing import Final

from backupsync.remarks.account import Account
from backupsync.remarks.types import Remark, Standing, counted, was

_ENOUGH: Final = 50
"""Gradients that tell a habit (all clipped, never accepted) from chance when the run is over ..."""
_ENOUGH_YET: Final = 1000
"""... and while it goes on: the first ones are often unlike the others."""
_NEARLY_ALL: Final = 0.95
_WHOLE: Final = 0.99
"""Share of its mini-batches from which an epoch counts as whole."""
_WORTH: Final = 0.05
"""Share of the data below which nobody misses it, where no epochs were asked for."""
_SURE: Final = 5.0
"""Standard errors from which a difference is no chance, and ..."""
_NOTABLE: Final = 0.05
"""... share of the loss from which it is worth a word."""


def not_finite(account: Account, standing: Standing) -> Iterator[Remark]:
    """Gradients with NaN or infinity, which at home would have spoilt the parameters."""
    found = {rank: fate.not_finite for rank, fate in account.ranks.items() if fate.not_finite}
    if not found:
        return
    count, made = sum(found.values()), sum(fate.made for fate in account.ranks.values())
    made_so_far = counted(made, "gradient") + ("" if standing.over else " so far")
    fact = f"{count:,} of {made_so_far} held NaN or infinity and {was(count)} not applied"
    remedy = (
        "look for mini-batches whose loss is 0/0 (without a label, of padding alone), lower the learning "
        "rate, or set training.clipNorm"
    )
    if len(found) == 1 and len(account.ranks) > 1 and count >= 10:
        (rank,) = found
        fact, remedy = f"{fact}, all from worker {rank}", "look at its machine, and at what only it reads"
    yield Remark("GradientsNotFinite", fact, remedy)


def left_out(account: Account, standing: Standing) -> Iterator[Remark]:
    """Mini-batches that nobody could finish, mostly for an item that cannot be read."""
    if not account.left_out or not (account.accepted or standing.over):
        return  # until something is applied, nobody knows whether it is the item or the program
    count = account.left_out
    lost, last = counted(count, "mini-batch", "mini-batches"), account.left_out_last
    if standing.steps > 1:
        lost = f"{counted(count, 'ticket')} of up to {standing.steps} mini-batches"
        last = last.replace("mini-batch", "ticket", 1)
    last = last if count == 1 else f"the last: {last}"
    fact = f"{lost} {was(count)} left out ({last})"
    remedy = "mend what cannot be read or computed, or take it out of the data set"
    if not account.accepted:
        fact = f"no mini-batch was ever applied ({last})"
        remedy = "it is the program that fails, not an item of the data; its traceback says where"
    yield Remark("MiniBatchesLeftOut", fact, remedy)


def never_applied(account: Account, standing: Standing) -> Iterator[Remark]:
    """Mini-batches dropped as late: missed where epochs were asked for, or no later pass made up for them."""
    told = account.left_out + sum(fate.not_finite for fate in account.ranks.values())
    applied, handed_out = account.accepted, standing.handed_out - told
    if not standing.over or not standing.length or handed_out < standing.length or applied >= handed_out:
        return
    if standing.epochs is not None and standing.handed_out < standing.epochs * standing.length:
        return  # the program has finished before: what was under way is not missed
    missing, passes = 1 - applied / handed_out, handed_out / standing.length
    if standing.epochs is not None and 1 - missing < _WHOLE:
        fact = f"{missing:.0%} of the mini-batches of {counted(standing.epochs, 'epoch')} were never applied"
    elif (unseen := missing**passes) >= _WORTH:
        fact = f"about {unseen:.0%} of the data was never applied"
    else:
        return
    remedy = "aggregation.droppedBatches: Requeue hands out again what comes too late"
    if standing.requeues:
        remedy = "raise aggregation.maxRequeues, or look why some mini-batches are always late"
    yield Remark("DataNeverApplied", fact, remedy)


def never_accepted(account: Account, standing: Standing) -> Iterator[Remark]:
    """Workers that computed for nothing."""
    enough = _ENOUGH if standing.over else _ENOUGH_YET
    idle = [rank for rank, f in sorted(account.ranks.items()) if not f.accepted and f.dropped >= enough]
    if idle:
        dropped = sum(account.ranks[rank].dropped for rank in idle)
        yield Remark(
            "WorkersNeverAccepted",
            f"no gradient of {_named(idle)} was applied, {dropped:,} came too late",
            "slower than the others throughout: repair or replace their machines, or run without them",
        )


def slow_differ(account: Account, _: Standing) -> Iterator[Remark]:
    """Dropping is no fair sample where what takes long is unlike the rest."""
    seen, loss = account.dropped_losses, abs(account.loss or 0.0)
    if seen.count < _ENOUGH or abs(seen.mean) < max(_SURE * seen.error, _NOTABLE * loss):
        return
    yield Remark(
        "SlowBatchesDiffer",
        f"the loss of dropped mini-batches was {abs(seen.mean):.3g} {'above' if seen.mean > 0 else 'below'} "
        "that of applied ones of the same iterations: what takes long is learnt from less",
        "aggregation.droppedBatches: Requeue hands it out again, backupWorkers: 0 drops nothing",
    )


def clipped(account: Account, standing: Standing) -> Iterator[Remark]:
    """Clipping that hardly ever lets a gradient through as it is."""
    enough = _ENOUGH if standing.over else _ENOUGH_YET
    kinds = (
        ("gradient", "clipNorm", account.scaled, account.scales, account.accepted),
        ("update", "clipMeanNorm", account.scaled_updates, account.update_scales, account.updates),
    )
    for name, field, scaled, scales, count in kinds:
        if count >= enough and scaled >= _NEARLY_ALL * count:
            yield Remark(
                "NearlyAllClipped",
                f"clipping shortened {scaled:,} of {counted(count, name)}, to {scales / scaled:.2g} of their "
                "length on average",
                f"the learning rate is in effect as much smaller; raise training.{field}, unless it is meant",
            )


def shrunk(account: Account, standing: Standing) -> Iterator[Remark]:
    """Updates of smaller batches than were asked for."""
    if account.shrunk:
        yield Remark(
            "UpdatesShrunk",
            f"{account.shrunk:,} of {counted(account.updates, 'update')} averaged fewer gradients than "
            f"N = {standing.workers}, for want of workers",
            "aggregation.belowQuorum.policy: Wait keeps the batch as large as it was asked for",
        )


def _named(ranks: list[int], most: int = 8) -> str:
    if len(ranks) == 1:
        return f"worker {ranks[0]}"
    more = f" and {len(ranks) - most} more" if len(ranks) > most else ""
    return f"workers {', '.join(map(str, ranks[:most]))}{more}"
