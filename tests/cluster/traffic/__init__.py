"""Steering clients with real load balancers, name servers and routers."""
