"""What the tables and the back ends build on. It imports nothing else from the adapter."""
