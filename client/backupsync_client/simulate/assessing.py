"""Our own rule in a simulated job: the real `assess`, fed as the engines feed it, once per closed window."""

from typing import Final

import numpy as np

from backupsync.spec.stragglers import StragglerMode, StragglerSpec
from backupsync.stragglers import MemberView, Samples, Scene, StragglerHistory, WorkerSample, assess
from backupsync_client.simulate.contenders import Judgement, Rule, RuleScene
from backupsync_client.simulate.windows import SimulatedWindow
from backupsync_client.simulate.world import Shape

BEGAN: Final = 1_700_000_000.0
"""Unix seconds at which a simulated job begins."""
EPOCH: Final = 1


class Ours:
    """`assess` in one job, with its history."""

    def __init__(self, spec: StragglerSpec, shape: Shape) -> None:
        """`spec` is taken in Enforce: what its mode would leave undone could not be compared."""
        self._spec = spec.model_copy(update={"mode": StragglerMode.ENFORCE})
        self._shape = shape
        self._history = StragglerHistory()

    def judge(self, window: SimulatedWindow, scene: RuleScene) -> Judgement:
        """Ask `assess`; a straggler is whom it calls one, its remedy is what is done."""
        now = BEGAN + scene.now
        told = assess(self._spec, self._scene(scene), samples(window, scene), self._history, now)
        self._history = told.history
        flagged = np.zeros(len(scene.crew), dtype=bool)
        flagged[[verdict.rank for verdict in told.verdicts if verdict.state == "Straggler"]] = True
        remedy = told.remedy
        asked = (remedy.rank,) if remedy is not None and not remedy.dry else ()
        kind = remedy.kind if remedy is not None else ""
        return Judgement(
            flagged,
            restart=asked if kind == "Restart" else (),
            surge=asked if kind == "Surge" else (),
            cancel=asked if kind == "CancelSurge" else (),
        )

    def _scene(self, scene: RuleScene) -> Scene:
        members = []
        for rank, who in enumerate(scene.crew):
            there = bool(scene.ready[rank])
            members.append(
                MemberView(rank=rank, attempt=who.attempt, start=who.start, node=who.node(rank), ready=there)
            )
            if scene.surging[rank]:
                next_ = who._replace(attempt=who.attempt + 1)
                members.append(
                    MemberView(
                        rank=rank, attempt=next_.attempt, node=next_.node(rank), ready=False, candidate=True
                    )
                )
        return Scene(
            workers=self._shape.required,
            backups=self._shape.backups,
            members=tuple(members),
            iterations_left=scene.iterations_left,
        )


def samples(window: SimulatedWindow, scene: RuleScene) -> Samples:
    """Return the window as the aggregator's series tell it, scraped as it closes."""
    count, busy = window.samples.tolist(), window.busy.tolist()
    late, accepted = window.late.tolist(), window.accepted.tolist()
    return Samples(
        at=BEGAN + scene.now,
        window_id=window.number,
        window_iterations=window.iterations,
        window_seconds=window.seconds,
        iteration_p50=window.iteration_p50,
        epoch=EPOCH,
        workers=tuple(
            WorkerSample(
                rank=rank,
                attempt=who.attempt,
                start=who.start,
                window_id=window.number,
                samples=count[rank],
                busy_p50=busy[rank] if count[rank] else 0.0,
                late_ratio=late[rank],
                accepted_ratio=accepted[rank],
            )
            for rank, who in enumerate(scene.crew)
        ),
    )


def ours(spec: StragglerSpec, shape: Shape) -> Rule:
    """Return our rule under these settings."""
    return Rule("ours", "this system's, with its windows, patience and guards", lambda: Ours(spec, shape))
