"""`python -m everwrite` is the command `everwrite`."""

from everwrite.server.cmdline.cli import main

if __name__ == "__main__":
    main()
