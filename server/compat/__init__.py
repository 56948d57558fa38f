"""Server code that only parties of earlier releases, or the state that they stored, need."""
