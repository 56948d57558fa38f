"""The process that runs task code, and the calls that it performs for the site. It holds no key or ledger."""
