"""What the eager path and the relay share: sending, classifying failures, recording results."""
