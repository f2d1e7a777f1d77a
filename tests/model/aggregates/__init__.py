"""A seeded model of one aggregate, whose stored state must equal the result of its events."""
