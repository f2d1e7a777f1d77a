"""How a command imports, enters and runs the application that ``--app`` names."""
