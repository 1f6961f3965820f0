"""Presets: the settings that make a library correct in several regions, one TOML file each."""
