"""What BackupSync is compared with: DDP, torchft, and minimal programs over ZeroMQ and shared memory."""
