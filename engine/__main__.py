"""`python -m everwrite` is the command `everwrite`."""

from everwrite.server.tools.cmdline.cli import main

if __name__ == "__main__":
    main()
