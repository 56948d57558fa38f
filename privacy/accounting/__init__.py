"""Privacy accounting: the PLD, PRV and RDP accountants, and noise calibration."""
