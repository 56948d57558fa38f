"""Passes of a fixed size, in which no record can change how another is rounded."""
