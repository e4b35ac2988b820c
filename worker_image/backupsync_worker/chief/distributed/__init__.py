"""What a script has in place of a process group: ranks, barriers and broadcasts."""
