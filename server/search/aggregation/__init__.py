"""The pipeline of FT.AGGREGATE."""
