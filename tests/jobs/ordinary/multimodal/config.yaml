steps: 12
batch: 4
workers: 2
lr: 0.003
lr_decay_every: 8
ema_decay: 0.9
