"""Jobs and clusters without processes, in which a test chooses every event."""
