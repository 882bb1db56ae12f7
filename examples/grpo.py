"""GRPO in the plain loop: a small policy learns from rewards to reverse strings of digits.

    fthsdp launch --replicas 2 -- examples/grpo.py

The data is the prompts. The body samples a group of answers for each, and trains on them at once. Random
numbers are seeded for each microbatch, so any replica draws the same answers, also in a repeated step.

A restart restores the policy, its optimizer and the position in the prompts. It does not restore the
reference policy, which the script builds again from its seed, nor any answers: none may be kept for a later
step. Nor does it restore an inference server or an environment, if you add one.
"""

import copy

import torch
from torch import nn
from torch.distributions import Categorical
from torch.utils.data import DataLoader

from fthsdp import Trainer

DIGITS = 5
LENGTH = 3
GROUP = 8
KL_WEIGHT = 0.02
STEPS = 60


class Policy(nn.Module):
    """Gives the distribution of an answer's next digit from the prompt and the digits so far."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(2 * LENGTH * DIGITS, 64), nn.ReLU(), nn.Linear(64, LENGTH * DIGITS)
        )

    def forward(self, prompts, begun):
        seen = nn.functional.one_hot(torch.cat([prompts, begun], 1), DIGITS).flatten(1).float()
        logits = self.layers(nn.functional.pad(seen, (0, 2 * LENGTH * DIGITS - seen.size(1))))
        return Categorical(logits=logits.view(-1, LENGTH, DIGITS)[:, begun.size(1)])

    @torch.no_grad()
    def sample(self, prompts):
        answers = prompts[:, :0]
        for _ in range(LENGTH):
            answers = torch.cat([answers, self(prompts, answers).sample()[:, None]], 1)
        return answers

    def log_probs(self, prompts, answers):
        return torch.stack(
            [self(prompts, answers[:, :at]).log_prob(answers[:, at]) for at in range(LENGTH)], 1
        )


def report(update):
    if update.is_main and update.step % 10 == 0:
        print(f"step {update.step}: reward {update.metrics['reward']:.2f}")


torch.manual_seed(0)
policy = Policy()
reference = copy.deepcopy(policy).requires_grad_(False)
optimizer = torch.optim.AdamW(policy.parameters(), lr=0.01)
loader = DataLoader(torch.randint(DIGITS, (2000, LENGTH)), batch_size=16, shuffle=True)
job = Trainer(policy, optimizer, loader, max_norm=1.0, metrics=["reward"], after_update=report)
for step in job.steps(until=STEPS):
    for batch in step:
        prompts = batch.repeat_interleave(GROUP, 0)
        answers = policy.sample(prompts)
        rewards = (answers == prompts.flip(1)).float().mean(1).view(-1, GROUP)
        advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
        log_probs = policy.log_probs(prompts, answers)
        log_ratio = reference.log_probs(prompts, answers) - log_probs
        divergence = log_ratio.exp() - log_ratio - 1
        # The answers are of the present policy, so the ratio that GRPO clips is 1.
        loss = KL_WEIGHT * divergence - advantages.view(-1, 1) * log_probs
        step.backward(loss.mean(), weight=loss.numel())
        step.log(reward=rewards.mean())
if job.is_main:
    torch.save(policy.state_dict(), "grpo.pt")
