"""Turns the script's DataLoader into tickets, and tickets into its batches."""
