"""Training scripts that real DDP ranks run, and the code that starts and judges them."""
