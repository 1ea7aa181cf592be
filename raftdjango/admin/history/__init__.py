"""The history page in the Django admin, which lists changes and undoes them.

* `views.py` handles the requests.
* `changelist.py` builds the list of changes.
* `jobs.py` runs a preview or an undo outside the request, and `reports.py` is the work that it
  runs. A report is independent of the user's permissions, language and time zone.
* `preview.py` turns a report into what the user sees.
* `access.py` decides what the user may see and undo.
"""
