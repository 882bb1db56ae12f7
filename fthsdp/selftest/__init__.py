"""What tests fthsdp itself: fuzzing, exploration, mutants, parity of drivers and the protocol's museum."""
