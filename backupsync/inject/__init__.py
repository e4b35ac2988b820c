"""Straggler injection: reproducible artificial slowness, defined by a YAML profile."""

from backupsync.inject.injector import InjectedStep, Injector, Place, ideal_step_seconds, local_node
from backupsync.inject.profile import Profile, ProfileError, Resource, as_profile, load_profile, parse_profile

__all__ = [
    "InjectedStep",
    "Injector",
    "Place",
    "Profile",
    "ProfileError",
    "Resource",
    "as_profile",
    "ideal_step_seconds",
    "load_profile",
    "local_node",
    "parse_profile",
]
