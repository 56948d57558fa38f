"""A harness for load tests: a real server process, and real sites that share a few host processes."""
