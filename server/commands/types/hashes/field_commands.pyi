"""Commands on hash fields that need the newer encodings: TTLs and float increments: native handlers only."""
