"""Where a command runs and what its reply waits for: leaders, forwarding, quorums, blocked clients."""
