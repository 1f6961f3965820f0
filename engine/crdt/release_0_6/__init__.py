"""What only the TTLs that release 0.6 has written need."""
