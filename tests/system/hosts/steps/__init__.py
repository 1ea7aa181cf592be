"""The tests, which `scenarios` combines into sequences.

The tests of a scenario run in order on the same hosts. Each test leaves the site healthy, so you
can select any subset; the site is installed when a test first needs it. After each test, the `site`
fixture checks that no request has failed and that no acknowledged write is lost.
"""
