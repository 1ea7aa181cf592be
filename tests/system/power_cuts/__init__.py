"""Tests that cut the power of machines, so that they lose everything that was not synced.

    with PowerCluster(directory) as cluster:
        cluster.start_and_migrate()
        cluster.cut("n1", "n2")  # The machines boot again, but nothing runs on them yet.
        cluster.start("n1", "n2")
        cluster.kill_all_processes("n3")  # Unlike a power cut, this keeps the unsynced data.

* `disk.py` provides an ext4 file system that can lose its unsynced data. It also works on its own.
* `boot.py` groups the processes of a machine, and gives them a boot id.
* `cluster.py` gives each machine of the harness's `Cluster` a disk and a boot id.
* `site.py` adds a load of writes to that cluster, and the checks that follow each power cut.
* `heavy/` adds transactions that outgrow the page cache or fail late, and long readers.
* `syncs.py` blocks or skips a machine's syncs, and `steps.py` selects the syncs to cut at.
* `__main__.py` is the program behind `make power-cuts`.
* `linux.py` wraps the system calls that Python does not provide.
"""
