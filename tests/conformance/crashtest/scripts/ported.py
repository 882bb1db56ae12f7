"""One training, by a plain loop or with "trainer" by a Trainer. Other arguments vary its data."""

import sys

import torch
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler, RandomSampler

GIVEN = sys.argv[1:]
STEPS = 8  # an epoch has five and a half


class Augmented(Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + torch.randn(8) / 10


torch.manual_seed(0)
data = Augmented(torch.randn(44, 8))
size = 4 if "half" in GIVEN else 8
if "distributed" in GIVEN:
    loader = DataLoader(data, size, sampler=DistributedSampler(data, 1, 0))
elif "batches" in GIVEN:
    loader = DataLoader(data, batch_sampler=BatchSampler(RandomSampler(data), size, drop_last=True))
else:
    loader = DataLoader(data, size, shuffle="unshuffled" not in GIVEN)
if "peek" in GIVEN:
    next(iter(loader))
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
if "peek" in GIVEN:
    next(iter(DataLoader(data, 2, shuffle=True)))
model.append(nn.Linear(8, 8))
optimizer.add_param_group({"params": model[2].parameters()})

if "trainer" in GIVEN:
    from fthsdp import Trainer

    for step in Trainer(model, optimizer, loader).steps(until=STEPS):
        for x in step:
            step.backward((model(x) - x).square().mean())
else:
    for _, x in zip(range(STEPS), (x for _ in range(2) for x in loader), strict=False):
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
