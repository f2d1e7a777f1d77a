"""Warnings about a mapping or a handler, which would otherwise repeat in every transaction."""

from pragmatic_ddd._misuse import MisuseLog

misuse = MisuseLog("pragmatic_ddd_sqlalchemy.warn_once")  # users configure this logger's name
