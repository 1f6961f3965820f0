"""LCS, the longest common subsequence of two strings: native handlers only."""
