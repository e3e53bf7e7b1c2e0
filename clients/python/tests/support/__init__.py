"""Helpers that only the client's tests use. Shared helpers are in `tallykeep_testing`."""
