"""``stock.py`` as docs/convert.md and docs/data.md convert it."""

import hydra
import torch

from fthsdp import Sharded, Trainer, replica_mesh
from tests.jobs.ordinary import witness
from tests.jobs.ordinary.multimodal import parts


@hydra.main(config_path=".", config_name="config", version_base=None)
def main(config):
    model, ema = parts.model_and_ema(replica_mesh())
    optimizer = torch.optim.AdamW(model.parameters(), config.lr)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    data = Sharded(lambda shard, shards: parts.loader(config, shard, shards), config.batch)

    def after_update(update):
        parts.update_ema(ema, model, config.ema_decay)
        if update.step % config.lr_decay_every == 0:
            scheduler.step()

    state = {"ema": ema, "scheduler": scheduler}
    job = Trainer(model, optimizer, data, batch="constant", state=state, after_update=after_update)
    for step in job.steps(until=config.steps):
        for images, captions in step:
            if not step.warm_up:  # that may use the stream's first rows, which it does not train
                witness.microbatch(step.number, images)
            step.backward(model(images, captions))
    weights = parts.gathered(model, ema)
    if job.is_main:
        torch.save(weights, "final.pt")


if __name__ == "__main__":
    main()
