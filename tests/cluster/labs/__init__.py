"""`everwrite lab`, its dashboard and the tutorial."""
