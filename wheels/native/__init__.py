"""Compiles the Cython modules of each package as one extension; docs/internals/build.md explains how."""
