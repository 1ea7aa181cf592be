"""Runs random, interleaved requests on a site, undoes them, and judges the results.

The judge knows only the rows after each step and the rules of the manual. It shares no code with
`raftdjango.ops.undo`, and never reads the log or the archive.

* `workload.py` generates the steps of a seed, and `operations.py` carries them out with Django.
* `scripts.py` runs the steps as requests, and `undoing.py` calls the product.
* `states.py` describes the rows, and `writes.py` describes what each step did to them.
* `rules.py` works out what an undo may do, and `judge.py` compares that with what it did.
* `runner.py` connects these parts, and reduces a failing case.
"""
