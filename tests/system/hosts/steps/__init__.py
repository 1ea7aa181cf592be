"""The tests that run on the hosts, which `scenarios` combines into sequences.

The steps of a scenario run in order on the same hosts, but any of them can be left out. A step must
therefore pass both on a site that has just been installed, and after any of the preceding steps:

* Create what the step needs. If that takes a deploy, use a function that does nothing the second
  time, such as `GrowingShop.grow()`.
* Assume nothing about what is absent. There may already be orders, backups, emails or held tasks.
* Leave the site healthy, and the checkout deployable. A step that fails need not clean up, because
  the remaining steps get fresh hosts.
* Put a step first if it needs a site that was never deployed, restored or upgraded.

The `site` fixture installs the site when a step first needs it. After each step, it checks that no
request has failed and that no acknowledged write is lost. The runner treats any error in the setup
of a fixture as a failed installation, so prepare everything else in the step itself.
"""
