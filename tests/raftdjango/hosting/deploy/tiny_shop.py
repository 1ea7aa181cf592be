"""The versions of a small app, for the tests of migration plans."""

import re

from tests.raftdjango.hosting.deploy.tiny_site import migration, model

ID = "('id', AutoField(primary_key=True))"
CREATE = f"CreateModel('Order', [{ID}, ('total', IntegerField())])"
ADD_NOTE = "AddField('order', 'note', TextField(null=True))"
ADD_PAID = "AddField('order', 'paid', BooleanField(default=False))"
TOTAL = "total = IntegerField()"
NOTE = "note = TextField(null=True)"
PAID = "paid = BooleanField(default=False)"
V1 = migration("shop.0001", CREATE) | model("shop.Order", TOTAL)
V2 = V1 | migration("shop.0002", ADD_NOTE, after=["shop.0001"]) | model("shop.Order", TOTAL, NOTE)
MODELS_3 = model("shop.Order", TOTAL, NOTE, PAID)


def reverse(site, plan):
    """Run the plan's commands, and check that Django carries out exactly the backward steps."""
    assert plan.reversal_problem is None
    done = [
        (command[3], *match)
        for command in plan.reversal["commands"]
        for match in re.findall(
            r"(\w+pplying) (\w+)\.(\w+)", site.manage(plan.reversal["release"], *command)
        )
    ]
    assert done == [
        (f"--database={step['alias']}", "Unapplying", step["app"], step["name"])
        for step in plan.steps
        if step["is_backward"]
    ]
