"""The steps of a program. Each step picks random arguments and returns its query result.

Every query is ordered. No query returns a key of `Event`, `Audit` or a many-to-many table.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.db import connection, transaction
from django.db.models import Case, Count, Exists, F, Max, OuterRef, Q, Sum, TextField, When, Window
from django.db.models.functions import Cast, Concat, Now, Rank, Upper

from tests.system.oracle.models import (
    Audit,
    Author,
    Book,
    Booking,
    Cell,
    Code,
    Event,
    Loan,
    Note,
    Novel,
    Pamphlet,
    Part,
    Sample,
    Stamp,
    Tag,
)
from tests.system.oracle.values import EDGES, LOOSE

if TYPE_CHECKING:
    from tests.system.oracle.program import Program

Step = Callable[["Program"], Any]
SLOW = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) SELECT max(i) FROM n"
"""A query that takes a few milliseconds, so that faults can occur during a statement."""


def sql(text: str, *params: Any) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(text, params)
        return cursor.fetchall() if cursor.description else cursor.rowcount


def rows(query: Any) -> list[Any]:
    return list(query.order_by("pk").values_list())


def fields(p: Program) -> dict[str, Any]:
    names = p.random.sample(list(EDGES), p.random.randint(1, 5))
    return {name: p.one(None, *EDGES[name]) for name in names}


def book(p: Program) -> dict[str, Any]:
    return {"author_id": p.key(Author), "title": p.name(), "pages": p.n(32), "is_best": not p.n(5)}


def event(p: Program) -> Event:
    return Event(kind=p.n(6), code=p.one(None, p.n(20)))


def cell(p: Program) -> dict[str, Any]:
    return {"x": p.n(3), "y": p.one("a", "A", "1")}


def create_sample(p: Program) -> Any:
    sample = Sample.objects.create(**fields(p))
    return sample.pk, sample.text, sample.length, sample.half


def insert_raw(p: Program) -> Any:
    booking = Booking()
    key = p.give(booking)
    column, value = ("", "") if key is None else (", id", f", {key}")
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO oracle_booking(hour, number{column}) VALUES (%s, 0{value})", [p.n(12)]
        )
        booking.pk = cursor.lastrowid
    return booking.pk


def compare_loose(p: Program) -> Any:
    return sql("SELECT name FROM oracle_pair WHERE value IS %s ORDER BY 1", p.one(*LOOSE))


def use_edge(p: Program) -> Any:
    name = p.one(*EDGES)
    found = Sample.objects.filter(**{name: p.one(*EDGES[name])})
    return found.update(**fields(p)) if p.n(2) else rows(found)


def upsert_tags(p: Program) -> Any:
    tags = [Tag(name=p.word(), uses=p.n(9)) for _ in range(3)]
    Tag.objects.bulk_create(
        tags, update_conflicts=True, update_fields=["uses"], unique_fields=["name"]
    )


def execute_many(p: Program) -> Any:
    with connection.cursor() as cursor:
        pairs = [(p.name(), p.one(*LOOSE)) for _ in range(3)]
        cursor.executemany("INSERT INTO oracle_pair VALUES (%s, %s)", p.one(pairs, iter(pairs)))
        return cursor.rowcount


def strain_sqlite(p: Program) -> Any:
    """Run a write whose WHERE clause is close to one of SQLite's limits."""
    if p.n(2):
        condition = Q(*(Q(credit=n) for n in range(p.one(40, 995, 1005))), _connector=Q.OR)
    else:
        condition = Q(credit=p.n(9))
        for depth in range(p.one(8, 14, 20, 26, 32, 50)):
            condition = ~(condition | Q(credit=-depth))
    return Author.objects.filter(condition).update(credit=F("credit") * p.one(1, 1, 0) + p.n(3))


CREATING: dict[str, Step] = {
    "create author": lambda p: Author.objects.create(name=p.name(), mentor_id=p.one(None, None, p.key(Author))).pk,
    "create authors": lambda p: [a.pk for a in Author.objects.bulk_create([Author(name=p.name()) for _ in range(2)])],
    "create book": lambda p: p.one(Book, Pamphlet).objects.create(**book(p)).pk,
    "create novel": lambda p: Novel.objects.create(**book(p), hero=p.one(None, p.name())).pk,
    "create booking": lambda p: Booking.objects.create(hour=p.n(12)).pk,
    "create bookings": lambda p: [b.pk for b in Booking.objects.bulk_create([Booking(hour=p.n(12)) for _ in range(3)], batch_size=p.one(2, None))],
    "create code": lambda p: Code.objects.create(text=p.word()).pk,
    "create note": lambda p: Note.objects.create(label=p.name(), body=p.words()).pk,
    "create part": lambda p: Part.objects.create(pair=p.one(None, p.word())).pk,
    "create sample": create_sample,
    "insert raw": insert_raw,
}  # fmt: skip
"""Steps that run as a single transaction and receive auto-increment keys."""

SINGLE: dict[str, Step] = {
    "create tag": lambda p: Tag.objects.create(name=p.name()).uses,
    "create cell": lambda p: Cell.objects.create(**cell(p), value=p.n(9)).pk,
    "create loan": lambda p: Loan.objects.create(id=UUID(int=p.n(9)), book_id=p.key(Book), reader_id=p.key(Author)).pk,
    "create event": lambda p: event(p).save(),
    "create events": lambda p: len(Event.objects.bulk_create([event(p) for _ in range(4)], ignore_conflicts=bool(p.n(2)))),
    "create many events": lambda p: len(Event.objects.bulk_create([Event(kind=p.n(2)) for _ in range(p.one(9, 60, 60, 700))])),
    "copy events": lambda p: sql("INSERT INTO oracle_event(kind) SELECT hour %% 6 FROM oracle_booking ORDER BY id LIMIT 3"),
    "upsert tags": upsert_tags,
    "spend": lambda p: Author.objects.filter(pk=p.key(Author)).update(credit=F("credit") - p.n(6) + 2),
    "strain sqlite": strain_sqlite,
    "spend all": lambda p: Author.objects.filter(credit__lt=p.n(9)).update(credit=F("credit") * 2 - 1),
    "rename": lambda p: Author.objects.filter(pk=p.key(Author)).update(name=p.name()),
    "set mentor": lambda p: Author.objects.filter(name=p.word()).update(mentor=p.key(Author)),
    "move book": lambda p: Book.objects.filter(pk=p.key(Book)).update(author=p.key(Author)),
    "grow books": lambda p: Book.objects.filter(author__name__gt=p.word()).update(pages=F("pages") + p.one(2, -3)),
    "choose best": lambda p: Book.objects.filter(pages__gt=p.n(30)).update(is_best=Case(When(title=p.word(), then=True), default=False)),
    "shift codes": lambda p: Event.objects.filter(code=p.n(20)).update(code=F("code") + 1),
    "change kinds": lambda p: Event.objects.filter(kind=p.n(6)).update(kind=p.n(6)),
    "change key": lambda p: Tag.objects.filter(name=p.word()).update(name=p.one(p.word(), Upper("name"))),
    "change cell": lambda p: Cell.objects.filter(**cell(p)).update(**{p.one("value", "x"): F("value") + 1}),
    "change code": lambda p: Code.objects.filter(text=p.word()).update(text=p.word()),
    "change note": lambda p: Note.objects.filter(label__gt=p.word()).update(body=p.one(p.words(), F("body"))),
    "change sample": lambda p: Sample.objects.filter(pk=p.key(Sample)).update(**fields(p)),
    "calculate": lambda p: Sample.objects.filter(pk__lte=p.key(Sample)).update(**{(name := p.one("big", "real", "money")): F(name) + p.one(0, 1, -1)}),
    "cast": lambda p: Sample.objects.filter(pk=p.key(Sample)).update(text=p.one(Cast("real", TextField()), Concat("text", "uuid", output_field=TextField()))),
    "use edge": use_edge,
    "delete rows": lambda p: p.one(Booking, Sample, Note, Code).objects.filter(pk__lte=p.key(p.one(Booking, Sample, Note))).delete(),
    "delete hour": lambda p: Booking.objects.filter(hour__gte=p.n(12)).delete(),
    "delete events": lambda p: Event.objects.filter(kind__lte=p.n(6)).delete(),
    "delete all": lambda p: p.one(Audit, Part, Loan, Cell, Stamp, Code, Sample).objects.all().delete(),
    "delete raw": lambda p: sql("DELETE FROM oracle_author WHERE name = %s", p.word()),
    "put pair": lambda p: sql(f"INSERT OR {p.one('REPLACE', 'IGNORE', 'ABORT')} INTO oracle_pair VALUES (%s, %s)", p.word(), p.one(*LOOSE)),
    "put pairs": lambda p: sql("INSERT OR FAIL INTO oracle_pair VALUES (%s, 1), (%s, 2)", p.name(), p.word()),
    "execute many": execute_many,
    "rename pair": lambda p: sql("UPDATE oracle_pair SET name = %s WHERE name = %s", p.name(), p.word()),
    "add parts": lambda p: sql("INSERT INTO oracle_part(pair) SELECT name FROM oracle_pair WHERE name > %s ORDER BY 1 LIMIT 2", p.word()),
    "add part": lambda p: sql("INSERT INTO oracle_part(pair) VALUES (%s) RETURNING id", p.word()),
    "upsert pair": lambda p: sql("INSERT INTO oracle_pair VALUES (%s, %s) ON CONFLICT DO UPDATE SET value = excluded.value RETURNING *", p.word(), p.one(*LOOSE)),
    "delete pairs": lambda p: sorted(sql("DELETE FROM oracle_pair WHERE name > %s RETURNING name", p.word())),
    "replace name": lambda p: sql("UPDATE OR REPLACE oracle_author SET name = %s WHERE id = %s", p.word(), p.key(Author)),
    "write slowly": lambda p: sql(f"UPDATE oracle_tag SET uses = (uses + ({SLOW})) %% 7 WHERE name < %s", p.word()),
    "add text": lambda p: sql("INSERT INTO oracle_text(body) VALUES (%s)", p.words()),
    "change text": lambda p: sql("UPDATE oracle_text SET body = %s WHERE oracle_text MATCH %s", p.words(), p.word()),
    "delete text": lambda p: sql("DELETE FROM oracle_text WHERE rowid %% 3 = %s", p.n(3)),
    "search": lambda p: sql(f"SELECT rowid, body, rank FROM {p.one('oracle_text', 'oracle_search')}(%s) ORDER BY rowid", p.word()),
    "list": lambda p: rows(p.one(Author, Novel, Tag, Cell, Loan, Booking, Sample, Note).objects),
    "get": lambda p: Author.objects.values_list().get(name=p.word()),
    "count": lambda p: p.one(Audit, Event, Booking, Book.tags.through).objects.count(),
    "sum": lambda p: Book.objects.aggregate(Sum("pages"), Count("tags"), Max("author__credit")),
    "iterate": lambda p: list(Booking.objects.order_by("pk").values_list().iterator(2)),
    "rank": lambda p: rows(Author.objects.annotate(place=Window(Rank(), order_by="credit"), writes=Exists(Book.objects.filter(author=OuterRef("pk"))))),
    "look into json": lambda p: rows(Sample.objects.filter(Q(data__has_key="a") | Q(day__year=2024))),
    "select star": lambda p: sql(f"SELECT * FROM oracle_{p.one('author', 'cell', 'pair', 'part', 'view')} ORDER BY 1, 2"),
    "compare loose": compare_loose,
    "read slowly": lambda p: sql(f"SELECT count(*), ({SLOW}) FROM oracle_booking"),
}  # fmt: skip
"""Steps that run as a single transaction even outside an atomic block."""


def book_if_free(p: Program) -> Any:
    hour = p.n(12)
    if p.n(2):
        Author.objects.select_for_update().order_by("pk").first()
    return Booking.objects.filter(hour=hour).exists() or Booking.objects.create(hour=hour).pk


def next_number(p: Program) -> Any:
    number = Booking.objects.aggregate(last=Max("number", default=0))["last"] + 1
    return Booking.objects.create(hour=p.n(12), number=number).pk, number


def add_one(p: Program) -> Any:
    authors = Author.objects.select_for_update() if p.n(2) else Author.objects
    author = authors.get(pk=p.key(Author))
    author.credit += 1
    author.save(update_fields=p.one(None, ["credit"]))
    return author.credit


def save_novel(p: Program) -> Any:
    novel = Novel.objects.select_related("author").select_for_update().earliest("pages", "pk")
    novel.pages = novel.pages + novel.author.credit
    novel.hero = p.name()
    novel.save()
    return novel.pk, novel.pages


def copy_sample(p: Program) -> Any:
    sample = Sample.objects.get(pk=p.key(Sample))
    sample.pk = None
    sample._state.adding = True
    sample.save()
    return rows(Sample.objects.filter(pk=sample.pk))


def update_in_bulk(p: Program) -> Any:
    authors = list(Author.objects.order_by("credit", "pk")[:3])
    for author in authors:
        author.credit += p.n(4) - 1
    return Author.objects.bulk_update(authors, ["credit"], batch_size=p.one(2, None))


def change_while_iterating(p: Program) -> Any:
    # SQLite sorts all rows before it returns the first row.
    tags = Tag.objects.order_by("uses", "pk").iterator(2)
    return [Cell.objects.filter(x=tag.uses % 3).update(value=tag.uses) for tag in tags]


def tag_book(p: Program) -> Any:
    tags = Book.objects.get(pk=p.key(Book)).tags
    names = list(Tag.objects.filter(name__gt=p.word()).order_by("pk")[:2])
    p.one(lambda: tags.add(*names), lambda: tags.set(names), lambda: tags.remove(*names))()
    return rows(tags)


def family(p: Program) -> Any:
    author = Author.objects.create(name=p.name())
    return author.pk, author.book_set.create(title=p.word(), pages=p.n(30)).pk


def prefetch(p: Program) -> Any:
    authors = Author.objects.order_by("pk").prefetch_related("book_set")
    return [sorted(book.pk for book in author.book_set.all()) for author in authors]


def get_or_create(p: Program) -> Any:
    query, lookup, defaults = p.one(
        (Author.objects, {"name": p.word()}, {"credit": p.n(9)}),
        (Author.objects.annotate(Count("book")), {"name": p.word()}, {"credit": p.n(9)}),
        (Booking.objects, {"hour": p.n(12)}, {"number": p.n(9)}),
        (Tag.objects.distinct(), {"name": p.word()}, {"uses": p.n(9)}),
        (Cell.objects, cell(p), {"value": p.n(9)}),
    )
    found, is_new = p.one(query.get_or_create, query.update_or_create)(defaults, **lookup)
    return found.pk, is_new


def cascade(p: Program) -> Any:
    model = p.one(Author, Author, Book, Novel)
    by_key = model.objects.filter(pk__in=[p.key(model), p.key(model)])
    query = p.one(by_key, by_key, Tag.objects.filter(name__startswith=p.word()))
    return sorted(query.delete()[1].items())


def upsert_events(p: Program) -> Any:
    """Upsert events. The returned keys must identify the rows, even after a replay."""
    events = [Event(kind=p.n(6), code=code) for code in p.random.sample(range(20), 3)]
    Event.objects.bulk_create(
        events, update_conflicts=True, update_fields=["kind"], unique_fields=["code"]
    )
    return [Event.objects.values_list("kind", "code").get(pk=event.pk) for event in events]


def ask_driver(p: Program) -> Any:
    return insert_raw(p), sql("SELECT last_insert_rowid(), changes()")


def cast_blob(p: Program) -> Any:
    """Store text that is not valid UTF-8, and remove it before any query can read it."""
    with transaction.atomic():
        samples = Sample.objects.filter(pk=p.key(Sample))
        samples.update(blob=b"\xff")
        return samples.update(text=Cast("blob", TextField())), samples.update(text=None)


def stamp(p: Program) -> Any:
    made = Stamp.objects.create(id=UUID(int=p.n(10**9)), **p.one({}, {"at": Now()}))
    return Stamp.objects.filter(pk=made.pk).exists()


def hook(p: Program) -> None:
    transaction.on_commit(lambda: p.answers.append("on_commit"))


COMPOUND: dict[str, Step] = {
    step.__name__.replace("_", " "): step
    for step in (
        book_if_free, next_number, add_one, save_novel, copy_sample, update_in_bulk,
        change_while_iterating, tag_book, family, prefetch, get_or_create, cascade, upsert_events,
        ask_driver, cast_blob, stamp, hook,
    )
}  # fmt: skip
"""Steps with several statements, which are a single transaction only in an atomic block."""
