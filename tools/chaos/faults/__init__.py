"""The faults that a round can inject."""
