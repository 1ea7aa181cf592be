"""The sweep: every feature, through every interface, beside what a user would otherwise run.

benchmark.py    selects the cases and alternates between the systems
case.py         what a case is, and how it is registered and timed
cases/          the cases; every module in this package is loaded
project/        the Django project in which the cases run
runner.py       runs one case in an application process
sites.py        starts the project on each system
report.py       the table
"""
