"""`raftctl systemd`: writes a project's systemd units, and an env file for each node.

project.py     finds out what the project runs, where, and with which environment
files.py       makes the text of the files, and writes them
quoting.py     systemd's rules for paths, commands and values
"""
