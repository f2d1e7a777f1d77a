"""The back end for MySQL and MariaDB."""
