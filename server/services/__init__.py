"""gRPC services and their access control."""
