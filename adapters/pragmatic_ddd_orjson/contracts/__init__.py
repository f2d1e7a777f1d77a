"""Event contracts: what ``pragmatic-ddd events lock`` records and ``events check`` compares."""
