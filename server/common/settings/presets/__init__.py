"""Presets: the settings that trade a library's round trips for local latency, one TOML file each."""
