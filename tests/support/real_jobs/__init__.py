"""Local jobs with real processes, and faults of their volumes, devices and connections."""
