# Reinforcement learning: PPO on CartPole. See reinforcement-learning.md for the pitfalls.
#   backupsync run examples/ppo.yaml            locally: runs ppo.py from this directory
#   kubectl apply -f examples/ppo.yaml          on a cluster: runs the copy in the ConfigMap
# The worker image must also contain gymnasium; see docs/advanced/bring-your-own-image.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ppo-program
data:
  # ppo.py, by embed.py
  ppo.py: |
    """Reinforcement learning: PPO on CartPole, with a custom training loop.

    Every gradient covers the same number of environment steps. One episode per gradient is simpler but biased:
    better episodes take longer, and backup workers drop late gradients, so the policy learns more from its
    failures than from its successes. Set `steps: 0` to see this.
    """

    import gymnasium
    import torch
    from torch import nn
    from torch.distributions import Categorical

    from backupsync import device, join

    EPOCHS = 4  # gradients per rollout
    CLIP, DISCOUNT, SMOOTHING = 0.2, 0.99, 0.95


    class Policy(nn.Module):
        """The policy and the value function."""

        def __init__(self, width: int = 64) -> None:
            super().__init__()
            self.actor = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 2))
            self.critic = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 1))

        def forward(self, state: torch.Tensor) -> tuple[Categorical, torch.Tensor]:
            return Categorical(logits=self.actor(state), validate_args=False), self.critic(state).squeeze(-1)


    class Player:
        """Collects rollouts, continuing each from where the previous one stopped."""

        def __init__(self) -> None:
            self.game = gymnasium.make("CartPole-v1")
            self.state: torch.Tensor | None = None

        @torch.no_grad()
        def play(self, policy: Policy, steps: int) -> list[torch.Tensor]:
            """Return states, actions, log-probabilities, advantages and returns; 0 steps means one episode."""
            seen, rewards, ends = [], [], []
            while not seen or (len(seen) < steps if steps else self.state is not None):
                if self.state is None:
                    seed = int(torch.randint(2**31, ()))  # torch is seeded from the job's seed
                    self.state = torch.tensor(self.game.reset(seed=seed)[0], device=device())
                choice, value = policy(self.state)
                action = choice.sample()
                after, reward, fallen, over, _ = self.game.step(action.item())
                seen.append((self.state, action, choice.log_prob(action), value))
                rewards.append(reward)
                self.state = None if fallen or over else torch.tensor(after, device=device())
                ends.append(self.state is None)
            states, actions, log_probs, values = map(torch.stack, zip(*seen, strict=True))
            following = 0.0 if self.state is None else policy(self.state)[1]
            advantages, advantage = torch.empty_like(values), 0.0
            for step in reversed(range(len(seen))):
                goes_on = 1.0 - ends[step]
                surprise = rewards[step] + DISCOUNT * following * goes_on - values[step]
                advantages[step] = advantage = surprise + DISCOUNT * SMOOTHING * goes_on * advantage
                following = values[step]
            return [states, actions, log_probs, advantages, advantages + values]


    def loss_of(policy: Policy, played: list[torch.Tensor]) -> torch.Tensor:
        """PPO's clipped objective, the value loss and an entropy bonus."""
        states, actions, log_probs, advantages, returns = played
        choice, values = policy(states)
        ratio = (choice.log_prob(actions) - log_probs).exp()
        advantages = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
        gain = torch.min(ratio * advantages, ratio.clamp(1 - CLIP, 1 + CLIP) * advantages).mean()
        return 0.5 * (values - returns).square().mean() - gain - 0.01 * choice.entropy().mean()


    def score(policy: Policy, games: int = 10) -> dict[str, float]:
        """Return the mean episode length, which is at most 500 steps."""
        player = Player()
        lengths = [len(player.play(policy, steps=0)[0]) for _ in range(games)]
        return {"episode_steps": sum(lengths) / games}


    def main() -> None:
        with join() as session:
            steps = session.args.get("steps", 256)
            policy = session.attach(Policy(), evaluate=score)
            player = Player()
            for uses, _ in enumerate(session):
                if uses % EPOCHS == 0:
                    played = player.play(policy, steps)
                session.push(loss_of(policy, played))
                session.log(steps_played=len(played[0]))


    if __name__ == "__main__":
        main()
  # end of ppo.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: ppo
spec:
  program:
    script: ppo.py
    configMap: ppo-program  # on a cluster, the code comes from this ConfigMap
    args: {steps: 128}
  aggregation:
    workers: 2
    backupWorkers: 1
  training:
    iterations: 240
    batchSize: 128
    optimizer: {name: Adam, lr: 0.004}
    schedule: {name: LinearLR, start_factor: 1.0, end_factor: 0.05}
  checkpoint:
    path: out/ppo
