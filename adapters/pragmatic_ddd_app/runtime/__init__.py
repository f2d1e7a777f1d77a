"""What runs in one process, from a start until its shutdown."""
