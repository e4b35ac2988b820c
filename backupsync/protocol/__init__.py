"""What the processes of a job and its backend send each other, and how they connect."""
