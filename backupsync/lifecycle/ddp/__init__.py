"""The planner's steps for a DDP job, whose workers start, stop and fail together."""
