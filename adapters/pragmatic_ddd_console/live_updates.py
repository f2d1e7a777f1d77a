"""The console's only script, which updates a page in place, and the policy that admits it."""

import base64
import functools
import hashlib
import importlib.resources

from pragmatic_ddd_console.security import HEADERS


@functools.cache
def script_hash() -> str:
    """Return the script's hash, as the attribute ``integrity`` takes it."""
    script = (importlib.resources.files(__package__) / "static" / "live.js").read_bytes()
    return f"sha256-{base64.b64encode(hashlib.sha256(script).digest()).decode()}"


def policy() -> str:
    """Return the Content-Security-Policy of a page with the script.

    It names the hash, because ``'self'`` would admit any script of the host application.
    """
    strict = HEADERS["Content-Security-Policy"]
    return f"{strict}; script-src '{script_hash()}'; connect-src 'self'"
