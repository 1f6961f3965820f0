"""The file system interface, and its implementations on disk and in memory."""
