"""The steps that end, suspend or restart a DDP job."""
