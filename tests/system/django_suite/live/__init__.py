"""Django's own tests on three real raftnodes, with `runtests.py` as an application process."""
