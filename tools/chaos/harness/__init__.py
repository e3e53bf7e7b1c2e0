"""The cluster, its clients, and the rounds of a run."""
