"""What every group builds on: settings, placement, network I/O and operating system resources."""
