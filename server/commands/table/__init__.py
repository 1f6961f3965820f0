"""Rows of the commands that a service in a later layer answers: those on connections, nodes, users and indexes."""
