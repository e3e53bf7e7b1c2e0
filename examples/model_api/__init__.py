"""An API that sells model calls. docs/guide/usage.md explains it, and shows how to run it."""
