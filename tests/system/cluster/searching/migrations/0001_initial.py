from django.db import migrations, models

INDEX = """
CREATE VIRTUAL TABLE search USING fts5 (title, content='searching_page', content_rowid='id');
CREATE TRIGGER search_insert AFTER INSERT ON searching_page BEGIN
    INSERT INTO search (rowid, title) VALUES (NEW.id, NEW.title);
END;
CREATE TRIGGER search_delete AFTER DELETE ON searching_page BEGIN
    INSERT INTO search (search, rowid, title) VALUES ('delete', OLD.id, OLD.title);
END;
CREATE TRIGGER search_update AFTER UPDATE ON searching_page BEGIN
    INSERT INTO search (search, rowid, title) VALUES ('delete', OLD.id, OLD.title);
    INSERT INTO search (rowid, title) VALUES (NEW.id, NEW.title);
END;
"""
HISTORY = """
CREATE TRIGGER edited AFTER UPDATE ON searching_page BEGIN
    UPDATE searching_page SET edited_at = CURRENT_TIMESTAMP WHERE id = NEW.id;
    INSERT INTO searching_edit (page, title) VALUES (NEW.id, NEW.title);
END;
"""


class Migration(migrations.Migration):
    initial = True
    operations = [
        migrations.CreateModel(
            "Page",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("title", models.TextField()),
                ("edited_at", models.TextField(default="never")),
            ],
        ),
        migrations.CreateModel(
            "Edit",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("page", models.IntegerField()),
                ("title", models.TextField()),
            ],
        ),
        migrations.RunSQL(INDEX, "DROP TABLE search"),
        migrations.RunSQL(HISTORY, "DROP TRIGGER edited"),
    ]
