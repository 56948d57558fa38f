"""A site's durable state: updates awaiting upload (the outbox), local buffers and evaluation results."""
