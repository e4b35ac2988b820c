"""Saving and loading checkpoints and model files.

A checkpoint has named tensors and a JSON document, whose `progress` is the job's state apart from the model.
A claim is the file by which the aggregator of one epoch becomes a directory's only writer. A rollback
abandons the later files, which renames them. Sizes are in bytes.

A method that reads or writes files raises `CheckpointError` if that fails, and one that writes raises
`Fenced` if a newer aggregator has taken over.
"""
