"""The tables, rows, clock and transactions that deliveries, timers and sagas share."""
