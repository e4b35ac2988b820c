"""The training loop of a pipeline of two ranks, which exchange tensors only by send and recv."""


def two_stages(device, steps):
    return f"""
stage = torch.nn.Linear(2, 2, device="{device}")
optimizer = torch.optim.SGD(stage.parameters(), 0.001)
for _ in range({steps}):
    received = torch.ones(1, 2, device="{device}")
    if rank == 0:
        output = stage(torch.ones_like(received))
        dist.send(output.detach(), 1)
        dist.recv(received, 1)
        output.backward(received)
    else:
        dist.recv(received, 0)
        stage(received.requires_grad_()).sum().backward()
        dist.send(received.grad, 0)
    optimizer.step()
"""
