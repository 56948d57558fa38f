"""Site code that only servers of earlier releases, or the state that such releases stored, need."""
