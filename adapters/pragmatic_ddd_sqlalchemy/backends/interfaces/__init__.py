"""What each back end implements, with one module for each subject."""
