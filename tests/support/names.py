"""Valid ids that a careless comparison or conversion would confuse."""

LOOKALIKES = (
    "ab",
    "a b",
    "a\N{IDEOGRAPHIC SPACE}b",
    "a\N{NO-BREAK SPACE}b",
    "a\N{ZERO WIDTH NON-JOINER}b",
    "a\N{ZERO WIDTH JOINER}b",
    "ab\N{ZERO WIDTH NON-JOINER}",
    "ab\N{ZERO WIDTH JOINER}",
    "\N{ZERO WIDTH NO-BREAK SPACE}ab",  # also the byte order mark
    "ab\U0001fae9",
    "ab\U0001faea",  # an emoji that Python 3.14 does not know
)
