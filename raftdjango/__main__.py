"""Entry point for `python -m raftdjango`, which is the same as the console script."""

from raftdjango.cli.main import main

if __name__ == "__main__":
    main()
