"""Optimizers as programs define them, with the habits that a job must cope with or refuse."""

import torch
from torch import distributed, optim


class Momentum(optim.Optimizer):
    """Its `defaults` lack `beta`, and have another `lr` than it was given."""

    def __init__(self, params, lr=0.1, beta=0.9):
        super().__init__(params, {"lr": lr / 2})
        self.beta = beta

    @torch.no_grad()
    def step(self, closure=None):
        self.prepare()
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    state = self.state[parameter]
                    state["mean"] = self.beta * state.get("mean", 0) + parameter.grad
                    parameter.sub_(group["lr"] * self.direction(parameter, group, state))

    def prepare(self):
        pass

    def direction(self, parameter, group, state):
        return state["mean"]

    def norm(self):
        gradients = [each.grad for group in self.param_groups for each in group["params"]]
        return sum(float(each.square().sum()) for each in gradients if each is not None) ** 0.5


class Careless(optim.Optimizer):
    """It needs every gradient, keeps it without a copy, and replaces the parameter's memory."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr})

    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                previous = self.state[parameter].get("previous", 0)
                parameter.data = parameter.data - group["lr"] * (2 * parameter.grad - previous)
                self.state[parameter]["previous"] = parameter.grad


class Forwarding(optim.AdamW):
    def __init__(self, *arguments, **keywords):
        super().__init__(*arguments, **keywords)


class FormsItsGroups(Momentum):
    def __init__(self, params, lr=0.1):
        params = list(params)
        super().__init__([{"params": [each for each in params if each.ndim == n]} for n in (1, 2)], lr)


class CountsInGroups(Momentum):
    def prepare(self):
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1

    def direction(self, parameter, group, state):
        return state["mean"] / group["step"]


class NeedsMembers(Momentum):
    def prepare(self):
        for group in self.param_groups:
            assert group["params"][0].is_cpu


class NeedsAGradient(Momentum):
    def prepare(self):
        assert self.norm()


class KeepsLists(Momentum):
    def direction(self, parameter, group, state):
        state["history"] = [*state.get("history", [])[-2:], (parameter.grad.clone(), 0.5)]
        return sum(gradient * weight for gradient, weight in state["history"])


class SplitsHeads(Momentum):
    def direction(self, parameter, group, state):
        heads = state["mean"].view(4, -1) if parameter.numel() > 5 else state["mean"][None]
        return (heads / heads.norm(dim=1, keepdim=True)).view_as(parameter)


class NeedsRealShapes(Momentum):
    def direction(self, parameter, group, state):
        blocks = state["mean"].view(-1, 20 if parameter.numel() > 5 else 5)
        return (blocks / blocks.norm(dim=1, keepdim=True)).view_as(parameter)


class ClipsGlobally(Momentum):
    def prepare(self):
        self.factor = min(1, 1000 / (self.norm() + 1e-9))

    def direction(self, parameter, group, state):
        return state["mean"] * self.factor


class MeasuresInItsWarmUp(CountsInGroups):
    def prepare(self):
        super().prepare()
        for group in self.param_groups:
            group["largest"] = max(group.get("largest", 0), self.norm())

    def direction(self, parameter, group, state):
        return state["mean"] / (group["largest"] if group["step"] > 100 else 1)


class CountsStepsWithGradients(Momentum):
    def prepare(self):
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + any(each.grad is not None for each in group["params"])

    direction = CountsInGroups.direction


class SynchronizesEverySixSteps(CountsInGroups):
    def direction(self, parameter, group, state):
        return state["mean"] / (1 if group["step"] % 6 else len(group["params"]))


class CountsOnItself(Momentum):
    steps = 0

    def prepare(self):
        self.steps += 1

    def direction(self, parameter, group, state):
        return state["mean"] * (0.1 if self.steps > 1000 else 1)


class CountsInItsState(Momentum):
    def prepare(self):
        self.state["k"] = self.state.get("k", 0) + 1


class KeepsBuffersOnItself(Momentum):
    def direction(self, parameter, group, state):
        totals = vars(self).setdefault("totals", {})
        totals[parameter] = totals.get(parameter, 0) + parameter.grad
        return totals[parameter]


class KeepsAnObject(Momentum):
    def direction(self, parameter, group, state):
        state["seen"] = {1}
        return state["mean"]


class KeepsASpectrum(Momentum):
    def direction(self, parameter, group, state):
        state["spectrum"] = torch.fft.fft(parameter.grad)
        return state["mean"]


class Noisy(Momentum):
    def direction(self, parameter, group, state):
        return state["mean"] + torch.randn_like(parameter)


class Decaying(Momentum):
    def prepare(self):
        for group in self.param_groups:
            group["lr"] *= 0.99


class ReadsParameters(Momentum):
    def direction(self, parameter, group, state):
        return state["mean"] * getattr(parameter, "factor", 1)


class ReadsNames(Momentum):
    def direction(self, parameter, group, state):
        return state["mean"] * len(group.get("param_names", ["0"])[0])


class AppliesScale(Momentum):
    def direction(self, parameter, group, state):
        return state["mean"] * group["lr_scale"]


class Reducing(Momentum):
    def direction(self, parameter, group, state):
        distributed.all_reduce(state["mean"])
        return state["mean"]


class NeedsClosure(Momentum):
    def step(self, closure=None):
        assert closure is not None, "it requires a closure"


class NeedsModel(Momentum):
    def __init__(self, model):
        super().__init__(model.parameters())


class ScheduleFree(Momentum):
    def train(self): ...

    def eval(self): ...
