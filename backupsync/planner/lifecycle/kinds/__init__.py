"""The kinds of job, which put the steps of the other layers in order."""
