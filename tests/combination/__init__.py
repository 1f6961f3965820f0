"""The combination test: docs/internals/combination.md."""
