"""Replies of Redis 7.4, one file for each test module; tests/support/recordings.py replays them."""
