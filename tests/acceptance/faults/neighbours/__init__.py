"""Healthy jobs and ordered events that share two supervised workers with one kind of bad job."""
