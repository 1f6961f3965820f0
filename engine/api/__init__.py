"""The embedded API: `Database`, its typed views and snapshots."""
