"""What a mapped aggregate consists of: its key, its children and its fields."""
