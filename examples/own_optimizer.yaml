# A script with its own optimizer, scheduler and checkpoints, which run in the job's chief.
#   backupsync run examples/own_optimizer.yaml        locally: runs own_optimizer.py from this directory
#   kubectl apply -f examples/own_optimizer.yaml      on a cluster: runs the copy in the ConfigMap
#   backupsync get-files own-optimizer                downloads what the script wrote on the cluster
apiVersion: v1
kind: ConfigMap
metadata:
  name: own-optimizer-program
data:
  # own_optimizer.py, by embed.py
  own_optimizer.py: |
    """A plain PyTorch script that keeps its own optimizer, scheduler and checkpoints.

    Run it alone with `python own_optimizer.py`, or with backup workers:
    `backupsync run --workers 2 --backup-workers 1 own_optimizer.py`.
    """

    import argparse
    import itertools
    import json
    import math
    from pathlib import Path

    import torch
    from sklearn.datasets import load_digits
    from torch import nn
    from torch.utils.data import DataLoader, TensorDataset

    import backupsync

    TEST_EXAMPLES = 360
    WARMUP_STEPS = 20


    def parse_arguments() -> argparse.Namespace:
        parser = argparse.ArgumentParser(description="Classifies handwritten digits.")
        parser.add_argument("--steps", type=int, default=300)
        parser.add_argument("--lr", type=float, default=0.01)
        parser.add_argument("--batch-size", type=int, default=32)
        parser.add_argument("--save-every", type=int, default=50, help="steps between checkpoints")
        parser.add_argument("--out", type=Path, default=Path("out/own-optimizer"))
        return parser.parse_args()


    def load() -> tuple[TensorDataset, TensorDataset]:
        """Return the training set and the test set."""
        images, labels = load_digits(return_X_y=True)
        x, y = torch.tensor(images, dtype=torch.float32) / 16, torch.tensor(labels)
        order = torch.randperm(len(y), generator=torch.Generator().manual_seed(0))
        train, test = order[TEST_EXAMPLES:], order[:TEST_EXAMPLES]
        return TensorDataset(x[train], y[train]), TensorDataset(x[test], y[test])


    def warmup_and_cosine(step: int, steps: int) -> float:
        return min(1.0, (step + 1) / WARMUP_STEPS) * (1 + math.cos(math.pi * step / steps)) / 2


    @torch.no_grad()
    def accuracy(model: nn.Module, test: TensorDataset) -> float:
        x, y = (tensor.to(backupsync.device()) for tensor in test.tensors)
        return float((model(x).argmax(dim=1) == y).float().mean())


    def save(path: Path, step: int, parts: dict) -> None:
        """Replace the checkpoint atomically, so that a killed process leaves a complete one."""
        if backupsync.is_chief():
            path.parent.mkdir(parents=True, exist_ok=True)
            state = {name: part.state_dict() for name, part in parts.items()}
            torch.save({"step": step, **state}, path.with_suffix(".tmp"))
            path.with_suffix(".tmp").replace(path)


    def resume(path: Path, parts: dict) -> int:
        """Load the checkpoint if there is one, and return the number of completed steps."""
        if not (backupsync.is_chief() and path.exists()):
            return 0
        state = torch.load(path, map_location="cpu")
        for name, part in parts.items():
            part.load_state_dict(state[name])
        print(f"resuming from step {state['step']}")
        return state["step"]


    def main() -> None:
        args = parse_arguments()
        torch.manual_seed(0)
        train, test = load()
        device = backupsync.device()
        model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
        loader = DataLoader(train, batch_size=args.batch_size, shuffle=True)
        model, loader = backupsync.prepare(model, loader)

        criterion = nn.CrossEntropyLoss()
        optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: warmup_and_cosine(step, args.steps))
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        checkpoint = args.out / "checkpoint.pt"
        step = resume(checkpoint, parts)

        batches = (batch for _ in itertools.count() for batch in loader)
        try:
            for images, labels in itertools.islice(batches, args.steps - step):
                x, y = images.to(device), labels.to(device)
                optimizer.zero_grad()
                loss = backupsync.backward(lambda: criterion(model(x), y), step=step)  # noqa: B023
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                step += 1
                if step % args.save_every == 0 and backupsync.is_chief():
                    print(f"step {step}: loss {loss.item():.4f}, accuracy {accuracy(model, test):.3f}")
                    save(checkpoint, step, parts)
        except KeyboardInterrupt:  # Ctrl-C, a suspension or a deleted pod
            save(checkpoint, step, parts)
            raise

        # Workers exit in their last step, so only the chief gets here.
        args.out.mkdir(parents=True, exist_ok=True)
        torch.save(model.state_dict(), args.out / "model.pt")
        (args.out / "metrics.json").write_text(json.dumps({"steps": step, "accuracy": accuracy(model, test)}))
        checkpoint.unlink(missing_ok=True)  # the next run starts from the beginning


    if __name__ == "__main__":
        main()
  # end of own_optimizer.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: own-optimizer
spec:
  program:
    script: own_optimizer.py
    configMap: own-optimizer-program  # on a cluster, the code comes from this ConfigMap
    chief: true
    argv: ["--steps", "300"]
  aggregation:
    workers: 2
    backupWorkers: 1
  stragglers:
    mode: Observe  # reports a worker that stays slow; Enforce also restarts or replaces it
  checkpoint:
    storage: 1Gi  # on a cluster, a volume that keeps the chief's working directory
