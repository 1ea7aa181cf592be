"""The backend writes the text of an INSERT itself: it has to be Django's."""

from __future__ import annotations

import pytest
from django.apps import apps
from django.db import connection
from django.db.models import Value
from django.db.models.functions import Lower
from django.db.models.sql import InsertQuery, compiler

from tests.backend.blind_models import Dated

MODELS = [model for model in apps.get_app_config("backend").get_models() if model is not Dated]
"""`Now()` differs on purpose: see `test_blind_values`."""


@pytest.mark.django_db
@pytest.mark.parametrize("value", [None, Value(1), Lower(Value("A"))], ids=repr)
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("returns", [True, False])
def test_text_and_parameters_are_djangos(value, count, returns):
    assert MODELS
    for model in MODELS:
        fields = [field for field in model._meta.local_concrete_fields if not field.generated]
        objs = [model() for _ in range(count)]
        for obj in objs if fields and value is not None else ():
            obj.__dict__[fields[-1].attname] = value
        made = []
        for kind in (compiler.SQLInsertCompiler, connection.ops.compiler("SQLInsertCompiler")):
            query = InsertQuery(model)
            query.insert_values(fields, objs, raw=True)
            each = kind(query, connection, "default")
            each.returning_fields = model._meta.db_returning_fields if returns else None
            made.append(each.as_sql())
        assert made[0] == made[1], model
