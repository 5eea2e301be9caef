"""Creates the outbox's table in each PostgreSQL database that the project's routers allow."""

from typing import Any

from django.db import migrations

from falconq_cluster.outbox import CREATE_TABLE


def _run_on_postgresql(sql: str) -> Any:
    def run(_apps: Any, schema_editor: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            schema_editor.execute(sql, params=None)

    return run


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.RunPython(_run_on_postgresql(CREATE_TABLE), _run_on_postgresql("DROP TABLE falconq_outbox")),
    )
