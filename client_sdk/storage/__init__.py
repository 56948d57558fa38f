"""What a site keeps on disk: its home, updates awaiting upload (the outbox), results, and its tasks' source files."""
