"""Statements that are written once, and completed by the back end of each database."""
