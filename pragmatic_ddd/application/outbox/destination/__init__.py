"""Keeps a process from sending outbox rows that were written for another destination.

``identity`` names a sender's destination, ``rule`` decides whether it may send, and ``gate``
applies that decision in a running process. All of this is internal.
"""
