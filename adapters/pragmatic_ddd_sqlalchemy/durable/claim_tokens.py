"""The tokens that mark claimed queues."""

import secrets


def new_claim_token() -> str:
    """Return a token that no other claim has."""
    return secrets.token_hex(16)
