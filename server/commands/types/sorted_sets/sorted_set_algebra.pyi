"""Unions, intersections and differences of sorted sets: native handlers only."""
