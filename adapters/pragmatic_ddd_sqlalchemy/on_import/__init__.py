"""The listeners for models and migrations, which importing the adapter registers."""
