"""A *run* is one backup of the whole site, with a file for each database.

A restore must not combine the files of different runs, or take an old run, unless it is told to.

    names.py        the names of runs
    record.py       what each file records about its run
    catalog.py      finds the backup files in a directory or a storage
    grouping.py     groups those files into runs, including the files of earlier releases
    selection.py    chooses the files to restore, or explains why the operator has to choose
"""
