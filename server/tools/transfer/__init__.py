"""`everwrite import` and `everwrite export`: moving data between Redis and Everwrite, as a client of both."""
