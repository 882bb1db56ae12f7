"""``torchrun -m emulator.worker``: one worker of an emulated job (docs/forecasts.md)."""

from fthsdp.commands.worker import main

if __name__ == "__main__":
    main()
