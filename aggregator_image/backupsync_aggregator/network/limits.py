"""Bounds of what a peer may make this process hold."""

from typing import Final

SEND_LIMIT: Final = 100_000
"""Messages queued for one peer. By credit a peer has one version of the parameters outstanding, and all peers
share its bytes; a pipe this full belongs to a peer that is gone."""
RECEIVE_LIMIT: Final = 1024
"""Messages of a connection that has not joined; beyond it the connection is closed."""
UNPROVEN_LIMIT: Final = 256
"""Peers between HELLO and PROOF; beyond it the oldest is forgotten."""
JOIN_SECONDS: Final = 30.0
"""A peer that has not proven itself after this long is forgotten."""
DISMISSED_LIMIT: Final = 4096
"""Connections remembered after their Leave."""
REFUSAL_LIMIT: Final = 64
"""Refusals kept for the status, equal ones counted as one."""

WARNINGS_PER_MINUTE: Final = 64
"""Refusals that reach the log; the rest is counted."""
CONNECTION_LIMIT: Final = 64
"""HTTP connections served at once; beyond it the oldest is closed."""
