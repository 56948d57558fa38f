"""The site's side of attestation: its TPM, and the exchange with the server."""
