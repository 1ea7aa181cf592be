"""Keeps the orders in their own database."""


class OrdersRouter:
    def db_for_read(self, model, **hints):
        return "orders" if model._meta.model_name == "order" else None

    db_for_write = db_for_read

    def allow_migrate(self, db, app_label, model_name=None, **hints):
        return (db == "orders") == (model_name == "order")
