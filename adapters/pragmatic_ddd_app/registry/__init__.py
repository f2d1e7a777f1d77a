"""Collects an application's declarations, and checks them against each other."""
