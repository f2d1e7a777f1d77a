"""Sets and fires timers, and records the saga instances that own some of them."""
