"""Join the examples of a step into physical batches that fit the device."""
