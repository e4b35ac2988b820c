"""`make demo-stragglers`: two workers become slow, and are detected and replaced. It takes 90 seconds.

With N=4 and b=1, two slow workers are one more than the backup worker can cover, so every iteration waits for
one of them. The first is replaced at once, which restores the iteration time. The second is replaced later.

The slowdown is real: the kernel pauses the processes, and the job is not told which ones. Two things are
simulated: a healthy step is a 100 ms sleep, because a laptop has too few CPUs for five workers, and windows
last seconds instead of minutes (job.yaml).

The demo prints events as they happen and then runs `backupsync explain`. It writes iteration-time.png,
story.jsonl, the trace, events and logs.
"""

import argparse
import subprocess
import sys
import time
from pathlib import Path

import msgspec
from bad_machine import BadMachine
from picture import draw, figures
from rich.console import Console

from backupsync.trace import Iteration
from backupsync_client.local.events import Event, event

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "demo"))

from background_job import BackgroundJob, JobFiles  # noqa: E402
from shortened_settings import shortened_settings  # noqa: E402

JOB = "stragglers"
BAD = (1, 3)
"""Ranks whose first attempts get bad machines."""
HEALTHY_ITERATIONS = 120
"""Iterations before the slowdown starts."""
TOLD = ("Straggler", "CandidatePromoted", "WorkerRestarted", "CPUOversubscribed", "Completed")


def watch(job: BackgroundJob) -> list[Event]:
    """Print events until the job ends; return them, with the time when the slowdown started."""
    machines = [BadMachine(job.files.events, rank, attempt=1) for rank in BAD]
    begun = time.time()
    story: list[Event] = []
    bad = False
    try:
        while job.is_running:
            time.sleep(0.2)
            if not bad and iterations(job) >= HEALTHY_ITERATIONS:
                bad = True
                for machine in machines:
                    machine.begin()
                ranks = " and ".join(map(str, BAD))
                story.append(event("Warning", "MachinesGoBad", f"slowing down workers {ranks}"))
                say(story[-1], begun)
            for happened in job.new_events():
                story.append(happened)
                if happened.reason.startswith(TOLD):
                    say(happened, begun)
    finally:
        for machine in machines:
            machine.close()
    return story


def iterations(job: BackgroundJob) -> int:
    """Count the job's iterations so far."""
    return sum(isinstance(line, Iteration) for line in job.files.trace_lines())


def say(happened: Event, begun: float) -> None:
    """Print one event."""
    print(f"{happened.at - begun:6.1f} s  {happened.reason:20} {happened.message}", flush=True)


def main() -> int:
    """Run the job, print its events and plot the result."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--out", type=Path, default=Path("out/stragglers"), help="output directory")
    out: Path = parser.parse_args().out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    print(f"N=4, b=1; all workers are healthy for the first {HEALTHY_ITERATIONS} iterations", flush=True)
    Console().print("", shortened_settings(HERE / "job.yaml"), "")
    with BackgroundJob(HERE / "job.yaml", HERE / "machine.yaml", JobFiles(out, JOB)) as job:
        story = watch(job)
    job.check()
    print("\n$ backupsync explain stragglers", flush=True)
    explain = [sys.executable, "-m", "backupsync", "explain", JOB, "--state-dir", str(out / "state")]
    subprocess.run([*explain, "--local", "--all"], check=True)
    (out / "story.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(story))
    picture = out / "iteration-time.png"
    phases = draw(job.files.trace, story, picture)
    print(f"\n{figures(phases)}\nplot: {picture}")
    replaced = {e.message.split(":")[0] for e in story if e.reason == "StragglerReplaced"}
    if len(replaced) < len(BAD):
        print(
            f"only {len(replaced)} of {len(BAD)} slow workers were replaced; is this machine busy with "
            "other work?"
        )
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
