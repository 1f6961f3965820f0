"""The last day of every node's figures and events, which the dashboard plots."""
