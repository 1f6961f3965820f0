"""Byte coding, hashes, compression, threads and status codes."""
