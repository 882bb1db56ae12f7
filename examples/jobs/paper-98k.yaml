# The published FT-HSDP job: 98,304 GPUs, a replica in each of 12 buildings, one failure every 18 minutes.
name: FT-HSDP as published, 98,304 GPUs

cluster:
  gpus: 98304
  buildings: 12
  hbm_gib: 80

model:
  parameters: 2e12          # not published: a large mixture of experts
  activations_gib: 40
  step_seconds: 20

layout:
  replicas: 12              # of 8,192 GPUs each

runtime:
  batch: elastic            # as published: steps are smaller while a replica is away

failures:
  mtbf_minutes: 18
  restart_seconds: 600      # a replica is away for ten minutes, as published

accept:
  effective_training_time: 0.93
  longest_stall_seconds: 180

run:
  hours: 3
  seeds: 10                 # 100 failures; a threshold of 0.94 needs --seeds 40
