"""The in-process round loop, which simulates training without networking or time."""
