"""DDP mode in a worker: starts the ranks, and lets a late rank skip its backward pass.

Each worker has one *agent*, torchrun's elastic agent, which starts its ranks. The *store* is the key-value
store of torch.distributed. The *hooks* are BackupSync's patches of torch in a rank. A *pass* is one forward
and backward pass, so an iteration with gradient accumulation has several. A skipped pass still joins DDP's
all-reduces, and contributes nothing to them.
"""
