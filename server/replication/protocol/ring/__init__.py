"""Ring membership and the placement rule."""
