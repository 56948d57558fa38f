"""Privacy accounting: the PLD and RDP accountants, and noise calibration."""
