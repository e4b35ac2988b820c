"""Where the time of a run goes: how long the ranks wait, for which rank, and why. Pure."""
