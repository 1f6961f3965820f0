"""Requests to other nodes: choosing a node, retries, hedging and deadlines."""
