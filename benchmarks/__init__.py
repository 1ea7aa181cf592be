"""Benchmarks of raftdjango and its alternatives. `python -m benchmarks` lists them.

A benchmark is a module that defines `add_arguments(parser)` and `main(options)`, and is listed in
`__main__.py`. Its docstring describes the method, and is shown by `--help`.
"""
