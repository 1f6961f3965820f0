"""Lua scripts and functions: the interpreter, its sandbox and libraries, and the replicated catalog."""
