"""The planner's data: its input (`observed`), its stored state (`status`) and its output (`actions`)."""
