from tests.system.manual.whole_site import *  # noqa: F403

INSTALLED_APPS = [*INSTALLED_APPS, "tests.system.manual.invoices"]  # noqa: F405
