"""Builds an application's parts from its arguments."""
