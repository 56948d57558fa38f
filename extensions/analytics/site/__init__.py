"""A site's side of federated analytics: reading records and answering queries."""
