"""What concerns a job as a whole: its conditions, its suspension, its wait for quota and its end."""
