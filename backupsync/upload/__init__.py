"""The pods' side of a project that `backupsync submit` has uploaded."""
