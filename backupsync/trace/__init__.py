"""The trace has one JSON line per event. Reports, plots, `plan`, `simulate` and `replay` all read it.

The first line is a Header. A Resumed line marks each aggregator restart: earlier lines at or after its
`iteration` were lost with the previous aggregator. Durations are in seconds on one aggregator's clock, and
`at` is the wall time in seconds since the job first started.

A trace is limited to `spec.trace.limitMebibytes`. At the limit, its older part is replaced by one Summary
line after the header, so reports and plots still cover the whole run. A trace that was started before this
limit existed is first copied to a file with the prefix `whole-`.

Version 2 added logged metrics, loss weights, clipping of the mean, the schedule's `pace`, and the lines
`left-out`, `unsaved` and `noticed`. Version 3 added the line `summary`; a trace without one is still version
2. All versions can be read, and a resumed job appends to its trace. A replay that diverges says if the
version that wrote the trace is the cause. Older traces have no lines `traffic`, `waiting` and
`regrouped`.

In a DDP job, an iteration is one gradient all-reduce or, without a DDP model, one step of the optimizer. Its
number keeps rising when the workers restart. Iterations that ran without an aggregator have no lines. `plan`
does not accept such a trace.
"""

from backupsync.trace.files import TraceError, TraceReader, TraceWriter, read_trace
from backupsync.trace.records import (
    HANDOVER_EVENT,
    INEXACT_HANDOVER_EVENT,
    REDISTRIBUTED_NOTE,
    SUMMED_VERSION,
    TRACE_VERSION,
    Delay,
    Ended,
    Evaluation,
    Excess,
    Gradient,
    Header,
    Iteration,
    LeftOut,
    Line,
    LostTime,
    Membership,
    Noticed,
    Pace,
    Regrouped,
    Resized,
    Resumed,
    Summary,
    Traffic,
    Unsaved,
    Waiting,
)

__all__ = [
    "HANDOVER_EVENT",
    "INEXACT_HANDOVER_EVENT",
    "REDISTRIBUTED_NOTE",
    "SUMMED_VERSION",
    "TRACE_VERSION",
    "Delay",
    "Ended",
    "Evaluation",
    "Excess",
    "Gradient",
    "Header",
    "Iteration",
    "LeftOut",
    "Line",
    "LostTime",
    "Membership",
    "Noticed",
    "Pace",
    "Regrouped",
    "Resized",
    "Resumed",
    "Summary",
    "TraceError",
    "TraceReader",
    "TraceWriter",
    "Traffic",
    "Unsaved",
    "Waiting",
    "read_trace",
]
