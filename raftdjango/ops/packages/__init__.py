"""Read the files that list a project's Python packages, for `init` and for the deploy.

requirements_files.py   reads and edits pip's requirements files
uv_projects.py          finds uv, and reads the files of a project that uses it
"""
