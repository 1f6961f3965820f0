"""Sockets, deadlines, the failure detector, the HTTP client and other shared helpers."""
