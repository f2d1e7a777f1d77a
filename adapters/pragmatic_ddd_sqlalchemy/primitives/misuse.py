"""Warnings about a mapping or a handler, which would otherwise repeat in every transaction."""

from pragmatic_ddd._misuse import MisuseLog

misuse = MisuseLog(__name__)
