"""Jobs on a finite cluster, where the operator's own planner decides which pods start and stop."""
