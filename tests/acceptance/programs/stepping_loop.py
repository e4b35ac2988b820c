"""A loop in which every gradient is -1, and one thing happens at one step."""

import torch
from torch import nn

import backupsync

with backupsync.join() as session:
    model = nn.ParameterDict({name: torch.zeros(1) for name in ("plain", "thawed")})
    model["thawed"].requires_grad_(False)
    session.attach(model, list(range(10)))
    for step, _ in enumerate(session, 1):
        session.batch()
        now = {what for what, when in session.args.items() if when == step}
        if "fill" in now:
            model["thawed"].data += 100
        if "thaw" in now:
            model["thawed"].requires_grad_(True)
        steep = 1e12 if "spike" in now else torch.nan if model["plain"] > 1e9 else 1
        session.push(-steep * (model["plain"] + model["thawed"]).sum())
        if "afterwards" in now:
            model["plain"].data += 100
