"""Intersections, unions and differences of sets: native handlers only."""
