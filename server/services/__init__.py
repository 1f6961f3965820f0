"""What a node offers beside commands on data: the feed, status, discovery, backups and HTTP."""
