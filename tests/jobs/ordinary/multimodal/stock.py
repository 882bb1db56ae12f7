"""A multimodal model under FSDP2, with an EMA, a scheduler, a stream with workers, and Hydra."""

from itertools import islice

import hydra
import torch
import torch.distributed as dist

from tests.jobs.ordinary import witness
from tests.jobs.ordinary.multimodal import parts


@hydra.main(config_path=".", config_name="config", version_base=None)
def main(config):
    dist.init_process_group("gloo")
    model, ema = parts.model_and_ema(dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), config.lr)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    loader = parts.loader(config, dist.get_rank(), dist.get_world_size())

    for step, (images, captions) in enumerate(islice(loader, config.steps)):
        witness.microbatch(step, images)
        model(images, captions).backward()
        optimizer.step()
        optimizer.zero_grad()
        parts.update_ema(ema, model, config.ema_decay)
        if (step + 1) % config.lr_decay_every == 0:
            scheduler.step()
    weights = parts.gathered(model, ema)
    if dist.get_rank() == 0:
        torch.save(weights, "final.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
