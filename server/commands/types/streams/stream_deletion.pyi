"""XDELEX and XACKDEL: native handlers only."""
