"""Offline tools that work on closed stores."""
