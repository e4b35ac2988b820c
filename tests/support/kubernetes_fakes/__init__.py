"""A fake Kubernetes API server and kubelet, and the operator running against them."""
