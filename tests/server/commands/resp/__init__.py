"""Tests of `everwrite.server.commands.resp`."""
