"""Optimizers that a program might define, each with a habit that the aggregator must put up with."""

import torch


class Counting(torch.optim.Optimizer):
    """Counts its steps in the group, as timm's Lamb does, also in a tensor and while a group is frozen."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
            group["decay"] = group.get("decay", torch.ones((), dtype=torch.float64)) * 0.9
            for parameter in group["params"]:
                if parameter.grad is not None:
                    direction = parameter.grad / parameter.grad.norm()
                    parameter.sub_(direction * group["decay"], alpha=group["lr"] / group["step"])


class Careless(torch.optim.Optimizer):
    """Copies the weights in its constructor, keeps gradients in a list, and assigns to `.data`."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter] = {"anchor": parameter.detach().clone(), "recent": []}

    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    state = self.state[parameter]
                    state["recent"] = [*state["recent"][-1:], parameter.grad]
                    pull = 0.1 * (parameter.data - state["anchor"])
                    parameter.data = parameter.data - group["lr"] * (sum(state["recent"]) + pull)


class SGD(torch.optim.SGD):
    """Has the name of an elementwise class, but normalizes each tensor's gradient."""

    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.grad = parameter.grad / parameter.grad.norm()
        super().step()


class Coupled(torch.optim.Optimizer):
    """Divides by a running mean of the norm of all gradients."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr, "norm": 1.0})

    @torch.no_grad()
    def step(self, closure=None):
        trained = [one for group in self.param_groups for one in group["params"] if one.grad is not None]
        norm = sum(float(parameter.grad.square().sum()) for parameter in trained) ** 0.5
        for group in self.param_groups:
            group["norm"] = (group["norm"] + norm) / 2
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.sub_(parameter.grad, alpha=group["lr"] / group["norm"])
