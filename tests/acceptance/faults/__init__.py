"""Fault injection: process crashes, suspensions, contention and connection loss."""
