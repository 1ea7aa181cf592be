from tests.raftdjango.celery.broker.echo_app import app

__all__ = ["app"]
