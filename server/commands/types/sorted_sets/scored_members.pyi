"""Lists of members with scores: native functions only."""
