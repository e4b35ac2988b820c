"""Saving and loading checkpoints and model files.

A checkpoint has named tensors and a JSON document, whose `progress` is the job's state apart from the model.
A claim is the file by which an aggregator becomes a directory's only writer. Claims are numbered, and stored
names call that number the epoch. A rollback abandons the later files, which renames them. Sizes are in bytes.

A method that reads or writes files raises `CheckpointError` if that fails, and one that writes raises
`Fenced` if a newer aggregator has taken over.
"""
