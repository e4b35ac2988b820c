"""`prepare` and `backward`, and how workers follow the chief through a plain loop."""
