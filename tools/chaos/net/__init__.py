"""The network between the nodes, in Linux namespaces."""
