"""What a command does: RESP, the command table and its handlers, ACLs and scripts."""
