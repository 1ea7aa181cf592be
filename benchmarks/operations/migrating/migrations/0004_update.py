from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("migrating", "0003_foreign_key_and_index")]
    operations = [migrations.RunSQL("UPDATE migrating_order SET cents = cents * 100", migrations.RunSQL.noop)]
