"""Wires durable subscribers into an application."""
