# One machine with 8 GPUs, in two replicas: to see how a failure feels before it costs anything.
name: 1B dense, one workstation

cluster:
  gpus: 8
  buildings: 1
  hbm_gib: 24
  host_memory_gib: 256
  nic_gbps: 200             # GPUs beside each other, over PCIe
  host_gbps: 200

model:
  parameters: 1e9
  activations_gib: 8
  step_seconds: 10

layout:
  replicas: 2

failures:
  mtbf_minutes: 120         # somebody trips over the cable often

accept:
  lost_steps: 300           # about five times a month, the second replica fails while the first is away
  longest_stall: 5 min      # nothing trains then until both have restarted
