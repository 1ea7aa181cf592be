"""Find the values from development that remain in the production settings.

Production settings usually import the development settings, and replace `SECRET_KEY` and `DEBUG`
afterward. Anything that was computed in between still reflects the old values. Instead of analyzing
the code, we run it again with the final values in place from the start, and compare the results.

The real settings are never changed, because an old key may have encrypted stored data.

    search.py       the entry point
    probe.py        the program that loads the settings and describes them
    loading.py      runs that program
    written_keys.py  a production key that is written in the project's files
    findings.py     the results, with their messages and advice
"""
