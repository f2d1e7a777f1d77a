"""The application layer: commands and a read model."""
