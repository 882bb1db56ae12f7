"""A model that captions images, and a stream of randomly augmented images."""

import copy
import random

import numpy as np
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from tests.jobs.ordinary import witness

WORDS = 16
WIDTH = 32


class Pictures(IterableDataset):
    def __init__(self, shard, shards):
        self.shard, self.shards = shard, shards

    def __iter__(self):
        worker = get_worker_info()
        first = self.shard * worker.num_workers + worker.id
        # The stream seeds its augmentation, since a converted loader's workers get other seeds than torch's.
        random.seed(first)
        np.random.seed(first)
        torch.manual_seed(first)
        for index in range(first, 100_000, self.shards * worker.num_workers):
            witness.read()
            image = torch.arange(192.0).mul(1 + index % WORDS).sin().view(3, 8, 8)
            if random.random() < 0.5:
                image = image.flip(-1)
            image = image * np.random.uniform(0.8, 1.2) + 0.1 * torch.randn_like(image)
            yield image, torch.arange(6) * index % WORDS


class Captioner(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH)
        self.decoder = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, WORDS))
        # It is defined last and runs first, as in a language model that has been given an encoder.
        self.encoder = nn.Sequential(nn.Conv2d(3, 8, 4, 4), nn.GELU(), nn.Flatten(), nn.Linear(32, WIDTH))

    def forward(self, images, captions):
        hidden = self.encoder(images).unsqueeze(1) + self.embedding(captions[:, :-1])
        return functional.cross_entropy(self.decoder(hidden.flatten(0, 1)), captions[:, 1:].flatten())


def loader(config, shard, shards):
    return DataLoader(Pictures(shard, shards), config.batch, num_workers=config.workers)


def model_and_ema(mesh):
    torch.manual_seed(0)
    model = Captioner()
    ema = copy.deepcopy(model).requires_grad_(False)
    for whole in (model, ema):
        for module in (whole.decoder, whole.encoder, whole):
            fully_shard(module, mesh=mesh)
    return model, ema


@torch.no_grad()
def update_ema(ema, model, decay):
    for average, weight in zip(ema.parameters(), model.parameters(), strict=True):
        average.lerp_(weight, 1 - decay)


def gathered(model, ema):
    both = nn.ModuleDict({"model": model, "ema": ema})
    return get_model_state_dict(both, options=StateDictOptions(full_state_dict=True))
