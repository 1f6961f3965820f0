"""Coverage-guided fuzzing of the parsers written here; `__main__.py` runs it.

Each module of `targets/` defines `seeds()`, which returns valid inputs, and `check(data)`, which raises for a wrong
outcome. If `check` returns False, the parser refused the input, which must not happen to a seed.
A target may define `WORDS`, a dictionary for the fuzzer, and `mutate(data, random, mutate_bytes)`.
"""

import pkgutil
from pathlib import Path

TARGETS = [module.name for module in pkgutil.iter_modules([str(Path(__file__).with_name("targets"))])]
