"""What a view does to the database. An operation names its rows by model and label."""

from django.apps import apps
from django.contrib.sessions.models import Session
from django.core.exceptions import ObjectDoesNotExist
from django.core.files.base import ContentFile
from django.db import IntegrityError, connections, router, transaction
from django.db.models import F
from django.utils import timezone
from treebeard.exceptions import InvalidMoveToDescendant

from tests.system.undo_oracle.models import Task


class NameTaken(Exception):
    """Django would give the upload a random name, which would differ between two runs."""


FAILURES = (ObjectDoesNotExist, IntegrityError, InvalidMoveToDescendant, NameTaken)
"""The errors of an operation that does not fit the current rows. It then writes nothing."""


def model_named(name):
    return apps.get_model("undo_oracle", name)


def find(model, label):
    return model_named(model).objects.get(label=label)


def resolve(values):
    """Replace each pair of a model and a label with its row."""
    return {
        name: find(*value) if isinstance(value, list) else value for name, value in values.items()
    }


def execute(model, sql, parameters):
    with connections[router.db_for_write(model)].cursor() as cursor:
        cursor.execute(sql.format(table=model._meta.db_table), parameters)


def tables_of(row):
    return [model._meta.model_name for model in (type(row), *row._meta.get_parent_list())]


class Operations:
    """Records the rows that it addresses, because a write that changes nothing leaves no trace."""

    def __init__(self):
        self.touches = []

    def _touch(self, row, kind):
        self.touches += [[table, row.label, kind, []] for table in tables_of(row)]

    def _assign(self, rows, names, kind="assign"):
        for row in rows:
            for field in map(row._meta.get_field, names):
                self.touches.append([field.model._meta.model_name, row.label, kind, [field.column]])

    # Inserting

    def create(self, model, label, values, how="save"):
        row = model_named(model)(label=label, **resolve(values))
        if how == "save":
            row.save(force_insert=True)
        elif how == "bulk":
            type(row).objects.bulk_create([row])
        else:
            fields = [field for field in row._meta.local_fields if field.name != "id"]
            columns = ", ".join(field.column for field in fields)
            marks = ", ".join(["%s"] * len(fields))
            connection = connections[router.db_for_write(type(row))]
            values = [
                field.get_db_prep_save(field.pre_save(row, True), connection) for field in fields
            ]
            execute(type(row), f"INSERT INTO {{table}} ({columns}) VALUES ({marks})", values)

    def upsert(self, model, labels, values):
        """Insert or update the rows whose codes are the keys of `labels`."""
        model = model_named(model)
        self._assign(model.objects.filter(code__in=labels), values)
        model.objects.bulk_create(
            [model(code=code, label=label, **values) for code, label in labels.items()],
            update_conflicts=True,
            unique_fields=["code"],
            update_fields=list(values),
        )

    # Updating

    def edit(self, model, labels, values, how):
        rows = [find(model, label) for label in labels]
        values = resolve(values)
        for row in rows:
            for name, value in values.items():
                setattr(row, name, value)
        # `Note.subject` is not a column.
        names = ["content_type", "object_id"] if "subject" in values else list(values)
        getattr(self, f"_edit_by_{how}")(rows, names)
        if how != "save":
            self._assign(rows, names)

    def _edit_by_save(self, rows, names):
        for row in rows:
            row.save()
            self._touch(row, "save")

    def _edit_by_update_fields(self, rows, names):
        for row in rows:
            row.save(update_fields=[*names, *["modified"] * hasattr(row, "modified")])

    def _edit_by_update(self, rows, names):
        selected = type(rows[0]).objects.filter(pk__in=[row.pk for row in rows])
        selected.update(**{name: getattr(rows[0], name) for name in names})

    def _edit_by_bulk(self, rows, names):
        type(rows[0]).objects.bulk_update(rows, names)

    def _edit_by_sql(self, rows, names):
        fields = [rows[0]._meta.get_field(name) for name in names]
        for model in dict.fromkeys(field.model for field in fields):
            columns = [field.column for field in fields if field.model is model]
            assignments = ", ".join(f"{column} = %s" for column in columns)
            marks = ", ".join(["%s"] * len(rows))
            execute(
                model,
                f"UPDATE {{table}} SET {assignments} WHERE {model._meta.pk.column} IN ({marks})",
                [*(getattr(rows[0], column) for column in columns), *(row.pk for row in rows)],
            )

    def increase(self, model, labels, amount):
        rows = [find(model, label) for label in labels]
        model_named(model).objects.filter(label__in=labels).update(count=F("count") + amount)
        self._assign(rows, ["count"])

    @transaction.atomic
    def recode(self, model, label, code):
        """Change a value to which other rows refer, and their enforced references with it."""
        row = find(model, label)
        type(row).objects.filter(label=label).update(code=code)
        self._assign([row], ["code"])
        for relation in row._meta.related_objects:
            field = relation.field
            if relation.one_to_many and field.db_constraint and field.target_field.name == "code":
                children = field.model.objects.filter(**{field.attname: row.code})
                self._assign(children.all(), [field.name])
                children.update(**{field.attname: code})

    @transaction.atomic
    def swap(self, model, labels):
        first, second = (find(model, label) for label in labels)
        self.recode(model, first.label, "spare")
        self.recode(model, second.label, first.code)
        self.recode(model, first.label, second.code)

    def tag(self, label, tags, how):
        task = Task.objects.get(label=label)
        tags = [find("tag", tag) for tag in tags]
        if how == "set":
            task.tags.set(tags)
        else:
            getattr(task.tags, how)(*tags)
        for row in (task, *tags):
            self._touch(row, "read")

    # Deleting

    def delete(self, model, labels, how):
        rows = [find(model, label) for label in labels]
        if how == "each":
            for row in rows:
                row.delete()
        elif how == "queryset":
            model_named(model).objects.filter(label__in=labels).delete()
        else:
            marks = ", ".join(["%s"] * len(labels))
            execute(model_named(model), f"DELETE FROM {{table}} WHERE label IN ({marks})", labels)

    # Uploads

    def upload(self, model, label, name, content, deletes_old=False):
        row = find(model, label)
        storage = row.file.storage
        if storage.exists(name) and not (deletes_old and name == row.file.name):
            raise NameTaken(name)
        if deletes_old:
            row.file.delete(save=False)
        row.file.save(name, ContentFile(content.encode()))
        self._touch(row, "save")

    def discard(self, model, label, deletes_row):
        """Delete an upload, and either its row or its name in the row."""
        row = find(model, label)
        row.file.delete(save=False)
        if deletes_row:
            row.delete()
        else:
            row.save()
            self._touch(row, "save")

    # Trees

    def add_node(self, model, label, target=None, position="child"):
        node = model_named(model)(label=label)
        nodes = type(node).objects.tree_model.objects
        if target is None:
            nodes.add_root(instance=node)
            return
        target = nodes.get(label=target)
        if position == "child":
            nodes.add_child(target, instance=node)
        else:
            nodes.add_sibling(target, position, instance=node)
        self._touch(target, "position")

    def move_node(self, model, label, target, position):
        node = find(model, label)
        target = find(model, target)
        type(node).objects.move(node, target, position)
        self._touch(node, "position")
        self._touch(target, "position")

    # A table that is never undone

    def log_in(self, key, data):
        Session(key, data, timezone.now()).save()
