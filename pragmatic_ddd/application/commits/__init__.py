"""What the repository-based units of work run and check at a commit."""
