"""The static files of the dashboard, which `dashboard_routes` serves."""
