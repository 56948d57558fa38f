"""The site: its process, policy and privacy ledger, and the tasks that it trains."""
