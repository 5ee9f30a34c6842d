"""The types and helpers of the kit interface. Kits import them through `recovery_kits.contract`."""
