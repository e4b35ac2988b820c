"""Decides which processes or pods a job starts, stops and replaces. The operator and local runs share it."""
