"""A correct script with a Trainer and the default batch. Its arguments plant faults in the runtime."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import Trainer
from ftruntime.driver.device import round_sums
from ftruntime.train.state.trainee import TorchTrainee

BUGS = sys.argv[1:]

torch.manual_seed(0)
loader = DataLoader(torch.randn(400, 8), 4, shuffle=True)
model = nn.Sequential(nn.Linear(8, 16, bias=False), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=5000)
install = TorchTrainee.installed
adder = round_sums.adder


def install_partly(trainee):
    install(trainee)
    if "scheduler" in BUGS:
        scheduler.last_epoch = 0
    for state in optimizer.state.values() if "count" in BUGS else ():
        state["step"].zero_()
    if "buffers" in BUGS:
        model[1].reset_running_stats()
    if BUGS:
        trainee.content.commit()


def adder_that_doubles(dtype):
    return lambda first, second, out: adder(dtype)(first, first, out)


TorchTrainee.installed = install_partly
if "sums" in BUGS:
    round_sums.adder = adder_that_doubles
job = Trainer(model, optimizer, data=loader, scheduler=scheduler, save_every=4)
if "mean" in BUGS:
    job.trainee.fixed_replicas = 3
for step in job.steps(until=16):
    for x in step:
        step.backward((model(x) - x).square().mean())
