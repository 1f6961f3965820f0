"""The commands on the entries of a stream: native handlers only."""
