"""Trains a ResNet with BatchNorm, random augmentation and an average of its weights, for some epochs.

fthsdp launch --replicas 3 -- examples/resnet.py

The images are drawn, so nothing is downloaded. Any dataset of images and labels can take their place.
"""

import argparse
import math
from pathlib import Path

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, Dataset

from fthsdp import Trainer, local_device

CLASSES, SIZE = 8, 16


class Stripes(Dataset):
    """Stripes under noise. The label is their direction."""

    def __init__(self, numbers, augment):
        self.numbers, self.augment = numbers, augment

    def __len__(self):
        return len(self.numbers)

    def __getitem__(self, index):
        number, axis = self.numbers[index], torch.arange(SIZE)
        angle = math.pi * (number % CLASSES) / CLASSES
        image = torch.randn(3, SIZE, SIZE, generator=torch.Generator().manual_seed(number))
        image += torch.sin(axis * math.cos(angle) + axis[:, None] * math.sin(angle) + number)
        return image * (0.5 + torch.rand(()) if self.augment else 1), number % CLASSES


def convolution(inputs, outputs, kernel, stride=1):
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(outputs)
    )


class Block(nn.Module):
    def __init__(self, inputs, outputs, stride):
        super().__init__()
        self.first, self.second = convolution(inputs, outputs, 3, stride), convolution(outputs, outputs, 3)
        self.shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x):
        return (self.second(self.first(x).relu()) + self.shortcut(x)).relu()


parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--out", type=Path, default=Path("resnet.pt"))
for name, default in {"epochs": 3, "images": 2000, "batch": 16, "eval-every": 50, "min-replicas": 1}.items():
    parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
args = parser.parse_args()

torch.manual_seed(0)
device = local_device()
stripes = Stripes(range(args.images), augment=True)
# Unless it is forked, a worker runs this script again.
training = DataLoader(stripes, args.batch, shuffle=True, num_workers=1, multiprocessing_context="fork")
validation = DataLoader(Stripes(range(args.images, args.images + 128), augment=False), 64)
stem, blocks = [convolution(3, 16, 3), nn.ReLU()], [Block(16, 16, 1), Block(16, 32, 2), Block(32, 64, 2)]
model = nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, CLASSES)).to(
    device
)
ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9)).eval()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4)


def after_update(update):
    ema.update_parameters(model)
    if update.is_main and update.step % 10 == 0:
        print(f"step {update.step}: loss {update.loss:.4f}, gradient norm {update.grad_norm:.2f}", flush=True)


@torch.no_grad()
def accuracy():
    return torch.cat([ema(x.to(device)).argmax(1).cpu() == y for x, y in validation]).float().mean()


job = Trainer(
    model, optimizer, data=training, epochs=args.epochs, state={"ema": ema}, after_update=after_update,
    save_every=100, config={"min_replicas": args.min_replicas},
)  # fmt: skip
for step in job.steps():
    if step.number and step.due(every=args.eval_every):
        with job.pause():
            print(f"epoch {step.epoch}, step {step.number}: accuracy {accuracy():.1%}", flush=True)
    for images, labels in step:
        step.backward(nn.functional.cross_entropy(model(images), labels))
if job.is_main:
    print(f"after {job.step} steps: accuracy {accuracy():.1%}")
    torch.save({"model": model.state_dict(), "ema": ema.state_dict()}, args.out)
