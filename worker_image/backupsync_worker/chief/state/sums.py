"""Carries what the forward pass adds to attributes from the workers to the chief."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Set
from dataclasses import dataclass
from functools import cache
from pathlib import PurePath
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from backupsync import reasons
from backupsync_worker.chief.encoding import decode_exactly, encode_exactly
from backupsync_worker.chief.process import OR_USE_DDP, notice, script_frames, world_size
from backupsync_worker.chief.script_source import source_of
from backupsync_worker.chief.state.attributes import MISSING, Attributes, Change, Owner, Path, describe
from backupsync_worker.chief.state.source import SOURCE, chain_of, is_users_class, name_of, names_of, value_of
from backupsync_worker.chief.state.values import detached, is_dense, is_metric, is_simple
from backupsync_worker.chief.state.variables import Variables, warn_of_sum

_MAX_BYTES: Final = 24 * 1024
"""The most bytes of attribute changes, such as `self.correct += n`, that a worker's forward pass sends to the
chief, the process that runs the optimizer. They must fit into the micro-batch's output, beside other
values."""
_STEPS: Final = re.compile(r"loader|\w*dl\b|batches|idx|step|iter|interval|every|freq|\bi\b", re.IGNORECASE)
_EXAMPLES: Final = re.compile(r"dataset|sampler")
_TOTALS: Final = re.compile(r"len\(|size|shape|data|sample|example|token|time|elapsed|second", re.IGNORECASE)
_BATCH_SIZE: Final = re.compile(r"len\(|\.size\(0\)|\.shape\[0\]|batch_size|numel\(", re.IGNORECASE)
_Names = frozenset[Any]


def encode_sums(changes: Iterable[Change]) -> bytes | None:
    """Encode how a worker's forward pass has changed Python attributes, as in `self.correct += n`.

    The chief, the copy of the script that runs the optimizer and no training forward pass, repeats the
    changes. This warns of the sums that cannot be sent. Returns None if the chief needs no record.
    """
    updates = []
    size = 0
    replaced: set[Path] = set()
    for change in changes:
        if change.owner.path in replaced or not is_simple(change.value):
            replaced.add(change.path)
        if change.owner.path in replaced:
            continue
        try:
            update = _update_of(change)
            if update is None:
                continue
            encoded = encode_exactly((change.path, *update))
            if size + len(encoded) > _MAX_BYTES:
                warn_of_sum(describe(change.path))
            else:
                updates.append(encoded)
                size += len(encoded)
        except TypeError:
            warn_of_sum(describe(change.path))
    # A forward pass that has added nothing counts toward the mean too.
    return encode_exactly(updates) if updates or SOURCE.added & SOURCE.reassigned else None


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | np.number) and not isinstance(value, bool)


def _update_of(change: Change) -> tuple[str, Any] | None:
    """Return the operation that repeats a change of an attribute made by a worker's forward pass.

    The chief, the copy of the script that runs the optimizer, applies it to its own attribute. The result is
    "add", "extend" or "set" with the operand, or None if the change should not be repeated. Raises TypeError
    if it cannot be.
    """
    old = change.before
    value = detached(change.value)
    if is_metric(value) or (change.key in SOURCE.restarted and change.key in SOURCE.reduced):
        raise TypeError
    if not change.is_added or change.key in SOURCE.updated or change.key in SOURCE.restarted:
        is_own = is_users_class(change.owner.kind) and not change.owner.is_cache(change.key)
        return ("set", value) if (is_own and _is_number(value)) or isinstance(value, float) else None
    if isinstance(value, list):
        return _list_update(change)
    before = old.value if old.copy is None else old.copy
    if before is MISSING or before is None:
        before = _default(change.owner, change.key)
    if isinstance(value, Tensor) and value.requires_grad:
        return None  # a part of the loss
    if _is_number(value) or (is_dense(value) and is_simple(value)):
        if _is_number(value) and not value and old.value is not MISSING:
            return "set", value
        if _is_number(before):
            return "add", value - before
        if old.copy is not None and before.shape == getattr(value, "shape", ()):
            return "add", value + 0 - _like(before, value)
    if value is old.value or is_dense(value):
        raise TypeError
    return None


def _list_update(change: Change) -> tuple[str, Any] | None:
    old = change.before
    value = change.value
    if old.value is not MISSING and value is not old.value:
        return None
    length, items = old.version or (0, [])
    if len(value) > length:
        new_items = list(map(detached, value[length:]))
        is_activation = any(isinstance(item, Tensor) and item.requires_grad for item in new_items)
        if not is_activation and any(is_dense(item) and not is_simple(item) for item in new_items):
            raise TypeError
        return None if is_activation else ("extend", new_items)
    are_numbers = len(value) == len(items) and all(map(_is_number, [*value, *items]))
    return ("add", np.subtract(value, items)) if are_numbers else None


def _default(owner: Owner, key: Any) -> Any:
    """Return the value from which a running sum starts, if `owner` has no attribute or item `key` yet.

    That is the class attribute of the same name if it is a number, or else 0.
    """
    start = 0 if owner.members is owner.value else getattr(owner.kind, key, 0)
    return start if _is_number(start) else 0


def _like(value: Any, other: Any) -> Any:
    return value.to(other.device) if isinstance(value, Tensor) and isinstance(other, Tensor) else value


@dataclass
class _Sum:
    total: Any = 0
    mean: Any = 0
    """The running value of an attribute that the forward pass adds to, if each step adds the mean of the
    worker processes' additions instead of their total. That is right for a counter of steps."""
    shown: bytes = b""
    """The encoded value that the job last wrote into a summed attribute, such as `self.correct`, of the chief
    (the process that runs the optimizer): either the total or the mean of the workers' additions so far. If
    the attribute differs from it, the script has assigned to it since."""
    varies: bool = False
    """Whether the workers have added different amounts to a summed attribute, such as `self.correct`, within
    one step, which a counter of steps would not."""
    is_table: bool = False
    """Whether the batch selects which elements of a summed attribute the forward pass adds to, as in counts
    per class. Every process then gets the total over the workers, and not the mean."""


class Sums:
    """Repeats on the chief what the workers' forward passes add to attributes, as in `self.correct += n`.

    The chief is the copy of the script that runs the optimizer, and no training forward pass. If the source
    suggests that an attribute counts steps, the chief adds the mean of the workers' increments to it.
    Otherwise it adds their total, as for an accuracy. The workers' own copies are then set to the running
    mean, so that each grows as fast as it would in one process of DDP.
    """

    def __init__(self, attributes: Attributes, variables: Variables) -> None:
        self._attributes = attributes
        self._variables = variables
        self._sums: dict[Path, _Sum] = defaultdict(_Sum)
        self._names: _Names = frozenset()

    def for_workers(self, path: Path, value: Any) -> Any:
        """Return what the workers' copies of the attribute at `path` should be set to.

        `value` is the attribute in the chief, the process that runs the optimizer. If it sums what the
        workers' forward passes add, they usually get their mean, even if the chief has the total. Any other
        `value` is returned unchanged.
        """
        running = self._sums.get(path)
        if running is None or running.is_table or running.shown != encode_exactly(value):
            return value
        if type(running.total) is int or type(value) is list:
            return np.asarray(running.mean, np.asarray(running.total).dtype).tolist()
        return running.mean.to(running.total.dtype) if isinstance(value, Tensor) else running.mean

    def add(self, records: list[bytes], batches: int) -> dict[Path, str]:
        """Repeat the changes of Python attributes that the workers' forward passes have made in one step.

        This runs in the chief, the copy of the script that runs the optimizer instead of those passes.
        `records` has one result of `encode_sums` for each forward pass, of which each process ran `batches`.
        Returns the operation ("add", "extend" or "set") for each changed attribute.
        """
        updates: dict[tuple[Path, str], list[Any]] = defaultdict(list)
        for record in records:
            for path, operation, value in map(decode_exactly, decode_exactly(record)):
                updates[path, operation].append(value)
        self._names |= {key for path, operation in updates if operation == "add" for key in path[1:]}
        processes = -(-len(records) // batches)  # the last step of an epoch may have fewer than N
        guesses: dict[str, bool] = {}
        for (path, operation), values in sorted(updates.items(), key=lambda item: item[0][1]):
            try:
                owner = self._attributes.owners[path[:-1]]
                key = path[-1]
                members = owner.members
                if operation == "add":
                    self._sums[path].is_table |= members is owner.value and len(values) < len(records)
                    guesses |= self._add(owner, key, values, batches, processes)
                elif operation == "extend":
                    items = members.setdefault(key, []) if isinstance(key, str) else members[key]
                    items.extend(item for value in values for item in value)
                else:
                    total, count = SOURCE.ratios.get(str(key), ("", ""))
                    is_mean = ((*owner.path, count), "add") in updates and total in members
                    if is_mean:
                        members[key] = members[total] / members[count]
                    else:  # the last value that the first process has set
                        members[key] = values[:batches][-1]
            except (TypeError, ValueError, LookupError, AttributeError, RuntimeError, ZeroDivisionError):
                warn_of_sum(describe(path))  # the chief has another kind of value there
        if guesses and world_size() > 1:
            notice(
                reasons.SUM_COVERS_ONE_PROCESS if all(guesses.values()) else reasons.SUM_COVERS_ALL_PROCESSES,
                f"the job guesses how the chief should combine the workers' changes: {'; '.join(guesses)}",
                f"report metrics with backupsync.log(), and count steps in the loop; {OR_USE_DDP}",
            )
        return dict(updates.keys())

    def _add(
        self, owner: Owner, key: Any, values: list[Any], batches: int, processes: int
    ) -> dict[str, bool]:
        """Add to one attribute the total or the mean of what the workers' forward passes added (`values`).

        The attribute is `key` of `owner`, and each of `processes` processes ran `batches` forward passes.
        This runs in the chief, the copy of the script that runs the optimizer. If the choice between total
        and mean is a guess, it returns `{description: whether it is the mean}` for a warning. Otherwise it
        returns an empty dict.
        """
        path = (*owner.path, key)
        running = self._sums[path]
        before = owner.members.get(key, _default(owner, key))
        reading_lines = SOURCE.read.get(key, set()) - SOURCE.sum_lines
        is_read = bool(reading_lines & self._variables.lines)  # by the forward pass
        was_total = running.shown not in (b"", encode_exactly(running.mean))
        is_set = running.shown != encode_exactly(before)  # by the script, and the workers have got that value
        if is_set:
            running.total = 0 if before is None else before
            running.mean = running.total
        sent_total = is_set and was_total and is_read and torch.as_tensor(running.total).any()
        amounts = torch.stack([torch.as_tensor(value).cpu().double() for value in values])
        running.varies |= len(torch.unique(amounts, dim=0)) > batches or len(values) % processes > 0
        running.is_table |= running.varies and amounts.dim() > 1 and not amounts.any(0).equal(amounts.all(0))
        total = _like(sum(values), before)
        has_remainder = torch.as_tensor(total % processes != 0).any()
        mean = total / processes if has_remainder else total // processes
        running.total = total + running.total
        running.mean = mean + running.mean
        names = owner.names(key)
        per_step, is_guess = _is_per_step(names, self._names)
        if is_guess and running.is_table:  # an element that every batch changes may count steps
            is_guess = bool(per_step or (is_read and amounts.all(0).any()))
        elif is_guess and is_read and per_step is not False:
            is_score = running.varies and key in SOURCE.divisors and not (amounts % 1).any()
            per_step = per_step or not is_score
            is_guess = running.varies
        elif per_step is None:  # an amount that is always the same is a step, unless it may be a batch size
            per_step = not running.varies and bool(((amounts <= 1) | (amounts % 1 > 0)).all())
        elif not (per_step or names & SOURCE.reduced):  # a part of a ratio may also serve as a schedule
            is_guess |= bool(sent_total or (not running.varies and (amounts == 1).all()))
        chosen = running.mean if per_step else running.total
        value = chosen + 0  # a copy, which the script may change in place
        if isinstance(before, list):
            before[:] = value.tolist()
            value = before
        shown = encode_exactly(value)
        owner.members[key] = value
        running.shown = shown
        how = f"mean, {amounts.sum() / processes:g}" if per_step else f"total, {amounts.sum():g}"
        guess = f"{describe(path)} ({SOURCE.line_of(names)}) changes by their {how}"
        return {guess: bool(per_step)} if is_guess else {}


@cache
def _is_per_step(names: _Names, sums: _Names) -> tuple[bool | None, bool]:
    """Judge from the script's source whether a running sum needs the workers' mean or their total.

    The sum is an attribute that each worker's forward pass adds to, and that the process with the optimizer
    must update too. `names` are the names of that attribute, and `sums` those of all such attributes.

    The first result is True for the mean, False for the total, or None if the source does not tell. The
    second is whether that is only a guess.
    """
    linked: set[Any] = set()  # the sums that form a ratio with one of the names
    for name in sums:
        for divisor in _divisors({name}):
            denominators = sums & names_of(divisor)
            ratio = {name, *denominators}
            if denominators and ratio & names:
                linked |= ratio
    if linked - names:  # a ratio is right if both of its sums are means, or both are totals
        return _is_per_step(names | linked, sums)
    divisors = [divisor for divisor in _divisors(names) if not sums & names_of(divisor)]
    is_reduced = bool(names & SOURCE.reduced)
    is_counter = bool(names & SOURCE.counters)
    needs_total = is_reduced or any(_TOTALS.search(ast.unparse(divisor)) for divisor in divisors)
    if linked and is_counter:
        return not needs_total, not is_reduced
    if linked:
        return False, False
    if is_counter or (is_reduced and not divisors):
        return not is_reduced, False
    if any(map(_is_number_of_steps, divisors)):
        return True, True
    if needs_total:
        return False, True
    return None, True


def _divisors(names: Set[Any]) -> list[ast.expr]:
    copies = (copy for name in names for copy in SOURCE.copies.get(name, ()))
    return [divisor for name in (*names, *copies) for divisor in SOURCE.divisors.get(name, ())]


def _is_number_of_steps(divisor: ast.expr) -> bool:
    text = ast.unparse(divisor)
    if "world_size()" in text and "/" not in text:
        return False
    if _counts_steps(text) or names_of(divisor) & (SOURCE.added | SOURCE.accumulated):
        return True
    values: list[str] = []  # what the script assigns to the divisor
    for file in SOURCE.files:
        for name in name_of(divisor):
            values += map(ast.unparse, source_of(file).values.get(name, ()))
    if values and all(re.fullmatch(r"len\([\w.]+\)", value) for value in values):
        return all(map(_counts_steps, values))
    return value_of(divisor) in SOURCE.intervals and not _TOTALS.search(text)


def _counts_steps(expression: str) -> bool:
    return bool(_STEPS.search(expression)) and not _EXAMPLES.search(expression)


def check_loop_sums() -> None:
    """Warn if the script's training loop sums `loss * len(batch)`, and divides by the dataset's size.

    The result is too small, because each process sees only some of the batches.
    """
    if world_size() <= 1:
        return
    for frame in script_frames():
        SOURCE.add(frame.f_code.co_filename)
        source = source_of(frame.f_code.co_filename)
        loops = [node for node in source.around(frame.f_lineno) if isinstance(node, ast.For | ast.While)]
        if not loops:
            continue
        division = divided_by_all_examples(loops[0], source.scope(frame.f_lineno))
        if division is not None:
            total, divisor = division
            notice(
                reasons.SUM_COVERS_ONE_PROCESS,
                f"{PurePath(frame.f_code.co_filename).name}, line {divisor.lineno}: {total} is "
                f"divided by {ast.unparse(divisor)}, but the loop sees only one in {world_size()} "
                "batches, so the result is too small",
                "divide by the sum of the loop's batch sizes, or multiply by backupsync.world_size()",
            )
        return


def divided_by_all_examples(loop: ast.stmt, scope: ast.AST) -> tuple[str, ast.expr] | None:
    """Find a sum like `total += loss * len(batch)` in `loop` that is later divided by the dataset's size.

    `scope` is the function or module that contains the loop. Returns the sum's text and the divisor. Returns
    None if there is none, or if the result is right, as when the loop has counted the divisor itself.
    """
    values = {
        chain_of(node.targets[0]): node.value for node in ast.walk(scope) if isinstance(node, ast.Assign)
    }

    def expanded(node: ast.AST) -> str:
        """Return the source text of an AST node, followed by the expressions assigned to its variables."""
        assigned = [values[name,] for name in names_of(node) if (name,) in values]
        return " ".join(map(ast.unparse, [node, *assigned]))

    sums: list[tuple[ast.expr, ast.expr]] = []
    for node in _outside_functions(loop):
        match node:
            case ast.AugAssign(target, ast.Add(), value) | ast.Call(ast.Attribute(target, "append"), [value]):
                sums.append((target, value))
            case ast.Assign([target], ast.BinOp(left, ast.Add(), value)) if name_of(left) == name_of(target):
                sums.append((target, value))
            case ast.Call(ast.Attribute(meter, "update"), [value, count]):  # an AverageMeter
                sums.append((meter, ast.BinOp(value, ast.Mult(), count)))
    counted = {name for target, _ in sums for name in name_of(target)}
    nodes = set(_outside_functions(scope))
    for target, value in sums:
        if not isinstance(value, ast.BinOp) or not _BATCH_SIZE.search(expanded(value)):
            continue
        divisors = (divisor for name in name_of(target) for divisor in SOURCE.divisors.get(name, ()))
        later_divisors = [
            divisor for divisor in divisors if divisor in nodes and divisor.lineno > (loop.end_lineno or 0)
        ]
        if not later_divisors:
            continue
        first_divisor = min(later_divisors, key=lambda divisor: divisor.lineno)
        line = (node for node in nodes if isinstance(node, ast.expr) and node.lineno == first_divisor.lineno)
        corrected = any("world_size" in expanded(node) for node in (value, *line))
        if not (corrected or counted & names_of(first_divisor) or _counts_steps(expanded(first_divisor))):
            return ast.unparse(target), first_divisor
    return None


def _outside_functions(node: ast.AST) -> Iterable[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef | ast.Lambda):
            yield child
            yield from _outside_functions(child)
