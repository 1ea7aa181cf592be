from django.db import models

from tests.system.undo_writing.models import Base, Tenant


class Order(Base):
    tenant = models.ForeignKey(Tenant, models.DO_NOTHING, db_constraint=False, to_field="slug")
