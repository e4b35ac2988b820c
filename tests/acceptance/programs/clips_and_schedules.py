"""A plain loop that needs its clipping and its schedule, because its data has outliers."""

import torch

import backupsync

inputs = torch.randn(1024, 8, generator=torch.Generator().manual_seed(0))
targets = inputs.sum(1)
targets[::64] += 300

with backupsync.join() as session:
    data = torch.utils.data.TensorDataset(inputs, targets)
    model = session.attach(torch.nn.ParameterDict({"weight": torch.zeros(8)}), data)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 128)
    for _ in session:
        x, y = session.batch()
        optimizer.zero_grad()
        session.push((x @ model["weight"] - y).square().mean())
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
