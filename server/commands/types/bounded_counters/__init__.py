"""Commands on bounded counters, and on the quotas that are made of them."""
