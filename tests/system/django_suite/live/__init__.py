"""Django's own tests on three real raftnodes, with `runtests.py` as the web worker of one."""
