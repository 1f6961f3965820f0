"""The changes that a store makes after a merge: renumbering repairs, and their queue."""
