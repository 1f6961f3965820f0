"""XPENDING, XCLAIM and XAUTOCLAIM: native handlers only."""
