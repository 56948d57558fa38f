"""A site's durable state: the outbox, local buffers and evaluation results."""
