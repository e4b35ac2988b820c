"""Lines of a trace written by hand: a job of N = 2, b = 1 and mini-batches of 8."""

from backupsync.trace import Gradient, Header, Iteration


def header(mode="BackupSync", workers=2, backups=1, **more):
    aggregation = {"mode": mode, "workers": workers, "backupWorkers": backups}
    manifest = {"spec": {"aggregation": aggregation}}
    return Header(job="digits", uid="u", manifest=manifest, started=0, initial_digest="", threads=1, **more)


def gradient(iteration, rank, ticket, outcome="accepted", **more):
    more = {"at": 0.0, "attempt": 1, "examples": 8} | more
    return Gradient(iteration=iteration, rank=rank, ticket=ticket, outcome=outcome, **more)


def update(iteration, at, seconds=1.0, examples=None, **more):
    more = {"required": 2, "accepted": 2, "live": 3} | more
    done = examples if examples is not None else 16 * (iteration + 1)
    return Iteration(at=at, iteration=iteration, seconds=seconds, examples=done, **more)
