"""The service's tests. They need no server: `pytest examples/checkout`."""
