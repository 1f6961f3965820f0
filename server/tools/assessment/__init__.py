"""`everwrite assess`: whether the application of a Redis server fits, and which machines it needs."""
