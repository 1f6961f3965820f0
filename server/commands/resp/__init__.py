"""The Redis protocol: the RESP codec, argument parsing, replies, cursors and command dispatch."""
