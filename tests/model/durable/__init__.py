"""A model-based test of deliveries, jobs and timers, with two workers and an operator.

``simulation.py`` applies random steps to both the real code (``system.py``) and the specification
(``reference.py``), and compares them after each step. It uses no threads and does not sleep.

Time passes in whole hours, by shifting the stored timestamps, so the seconds that a run takes do
not matter. Each step runs whole transactions: the adapter's tests overlap them.
"""
