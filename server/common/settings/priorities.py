"""Bucket priorities for load shedding. A key outside every bucket has normal priority."""

from typing import Final

LOW: Final = 1
NORMAL: Final = 2
