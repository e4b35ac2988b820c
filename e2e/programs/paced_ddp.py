"""The DDP example with steps of known cost: it computes in forward and backward, and otherwise sleeps."""

import runpy
import time

import torch


def compute() -> None:
    """Use 10 ms of CPU time, which a CPU quota stretches."""
    until = time.thread_time() + 0.01
    while time.thread_time() < until:
        pass


class Costly(torch.autograd.Function):
    """The identity."""

    @staticmethod
    def forward(_: object, activation: torch.Tensor) -> torch.Tensor:
        """Sleep and compute."""
        time.sleep(0.04)
        compute()
        return activation.clone()

    @staticmethod
    def backward(_: object, gradient: torch.Tensor) -> torch.Tensor:
        """Compute."""
        compute()
        return gradient


def pace(module: torch.nn.Module, _: object, output: torch.Tensor) -> object:
    """Add the cost to the model's only ReLU."""
    return Costly.apply(output) if isinstance(module, torch.nn.ReLU) and output.requires_grad else None  # type: ignore[no-untyped-call]


torch.nn.modules.module.register_module_forward_hook(pace)  # type: ignore[arg-type]
runpy.run_module("ddp_digits", run_name="__main__")
