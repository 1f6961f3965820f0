"""Race detection: compares replicated changes with the assumptions of local commands."""
