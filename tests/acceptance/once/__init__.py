"""Check that inboxes apply events once and in order despite duplicates, reordering and crashes."""
