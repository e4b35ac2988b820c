"""Starts a new pod beside an old one that is slow or must leave its node. Begin with `new_pods.py`."""
