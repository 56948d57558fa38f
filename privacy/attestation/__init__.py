"""Remote attestation with a TPM 2.0: the evidence that a site sends, and its verification."""
