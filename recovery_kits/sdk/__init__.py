"""The parts of the kit interface. Kits import them through `recovery_kits.contract`."""
