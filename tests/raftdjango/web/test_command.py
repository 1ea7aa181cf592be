import pytest

from raftdjango.web import command


def test_a_wsgi_project_on_a_port_gets_the_default_worker(settings):
    settings.WSGI_APPLICATION = "shop.wsgi.application"
    assert " ".join(command.server_command(port=8000, workers=4, timeout_s=60)[1:]) == (
        "-m raftdjango.web.wsgi_server shop.wsgi:application --preload --workers 4 "
        "--bind 0.0.0.0:8000 --timeout 60 --graceful-timeout 60"
    )


@pytest.mark.parametrize(
    ("asgi_application", "installed"),
    [
        (None, {"uvicorn", "websockets"}),
        ("shop.asgi.application", {"gunicorn", "websockets"}),
        ("shop.asgi.application", {"gunicorn", "uvicorn"}),
    ],
)
def test_there_is_no_command_if_a_package_is_missing(
    settings, monkeypatch, asgi_application, installed
):
    settings.WSGI_APPLICATION = "shop.wsgi.application"
    settings.ASGI_APPLICATION = asgi_application
    monkeypatch.setattr(command, "find_spec", lambda name: name in installed)
    assert command.server_command(port=None, workers=4, timeout_s=60) is None
