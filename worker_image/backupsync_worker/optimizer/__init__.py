"""Turns what `Program.optimizer` returns into a description, and checks that it can be rebuilt."""
