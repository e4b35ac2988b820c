"""Conventions for a job's Kubernetes objects, shared by the operator and the CLI. Uses no API client."""
