FAMILIES: tuple[str, ...]
LATENCY_BOUNDS: tuple[float, ...]
