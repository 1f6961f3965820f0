"""The operator routes, the change feed and the dashboard."""
