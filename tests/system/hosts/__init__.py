"""`raftdjango deploy` on empty Debian hosts with real systemd. `tests/README.md` shows how to run it.

| module          | job                                                                    |
|-----------------|------------------------------------------------------------------------|
| `image`         | downloads and caches the Debian tree, an apt repository and wheels     |
| `sandbox`       | isolates a run in Linux namespaces, and cleans up after it             |
| `network`       | creates the bridge that connects the hosts                             |
| `host`          | boots, reboots, powers off and wipes one host                          |
| `memory`        | limits and measures a host's memory                                    |
| `disks`         | creates the disks of the hosts and the NAS                             |
| `laptop`        | is a developer's home directory and SSH key                            |
| `name_server`   | answers DNS queries for the site's name                                |
| `authority`     | runs Pebble, the certificate authority                                 |
| `services`      | runs the load balancer and the mail server                             |
| `bucket`        | runs the S3 server                                                     |
| `power`         | lets a person switch a host off and on                                 |
| `lab`           | starts the hosts, the laptops and the services that every site needs   |
| `clients`       | reads and writes continuously, and records the outcomes                |
| `browser`       | visits the site with Chromium                                          |
| `command`       | runs a command on a laptop, and lets a test watch and interrupt it     |
| `checkout`      | changes, commits and deploys a project on a laptop                     |
| `deployment`    | sets up the sample project in `project`, and observes the machines     |
| `shop`          | sets up a cookiecutter-style project with the app in `orders`          |
| `faults`        | pauses that app's tasks and migrations, or makes them fail             |
| `quiet_shop`    | sets up that project without clients, and with uploads and a job       |
| `growing_shop`  | sets up that project on one server, with its backups in the bucket     |
| `procedures`    | sets up a site without clients, and finds commands in the manual       |
| `terminal`      | runs those commands in a terminal, and answers their prompts           |
| `earlier_sites` | sets up the sample project with an earlier release                     |
| `plugin`        | provides the site to the steps                                         |
| `steps`         | has the tests that run on the hosts                                    |
| `scenarios`     | lists the steps of each scenario                                       |
| `sandboxed`     | starts a lab in a sandbox, for some steps or for a person              |
| `runner`        | runs the scenarios, and continues on fresh hosts after a failure       |
| `results`       | records the steps' results, and prints them as a table                 |

The hosts share one kernel, clock and page cache. A power-off therefore loses no unflushed data, and
proves nothing about real power cuts.
"""
