"""The RESP codec, the command table and the native command handlers."""
