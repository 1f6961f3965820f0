"""The files that `everwrite cluster init` writes for Kubernetes and for monitoring."""
