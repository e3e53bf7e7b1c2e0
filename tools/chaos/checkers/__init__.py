"""Checkers that search the clients' recorded calls for violations of tallykeep's guarantees."""
