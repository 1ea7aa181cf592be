"""Only the real cluster page and real health checks are preferred, whatever a path looks like."""

import asyncio
from unittest import mock

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.contrib import admin
from django.http import Http404, HttpResponse
from django.urls import path, re_path, register_converter
from django.urls.converters import StringConverter

from raftdjango.admin import ClusterAdmin
from raftdjango.middleware.admission.entering import admit, kind_of
from raftdjango.middleware.admission.gate import Overloaded, RequestGate
from raftdjango.middleware.admission.lanes import Kind
from raftdjango.models import Cluster
from raftdjango.web import asgi_gate, wsgi

pytestmark = [pytest.mark.extended, pytest.mark.urls(__name__)]


class MissingShop(StringConverter):
    def to_python(self, value):
        raise Http404


def page(request, **kwargs):
    return HttpResponse()


register_converter(MissingShop, "missing_shop")
custom_site = admin.AdminSite(name="custom")
custom_site.register(Cluster, ClusterAdmin)
urlpatterns = [
    *i18n_patterns(path("admin/", admin.site.urls)),
    path("büro/", custom_site.urls),
    path("shops/<missing_shop:shop>/<path:rest>", page),
    re_path("", page),
]


@pytest.mark.parametrize("prefix", ["/en/admin", "/de/admin", "/büro"])
def test_the_cluster_page_of_any_admin_site_has_the_operators_priority(prefix):
    assert kind_of("POST", f"{prefix}/raftdjango/cluster/") is Kind.OPERATOR


@pytest.mark.parametrize(
    "path",
    [
        "/wiki/raftdjango/cluster/",
        "/wiki/raftdjango/cluster/edit",
        "/admin/raftdjango/cluster/",
        "/büro/auth/raftdjango/cluster/",
        "/büro/raftdjango/cluster/other/",
        "/shops/1/raftdjango/cluster/",
    ],
)
def test_a_similar_path_has_no_priority(path):
    assert (kind_of("GET", path), kind_of("POST", path)) == (Kind.READ, Kind.WRITE)


def test_an_error_in_a_path_converter_is_left_to_django(client, settings):
    settings.MIDDLEWARE = []
    assert client.get("/shops/1/raftdjango/cluster/").status_code == 404


@pytest.mark.parametrize(
    ("middleware", "method", "is_exempt"),
    [
        (["raftdjango.middleware.HealthCheckMiddleware"], "GET", True),
        (["raftdjango.middleware.HealthCheckMiddleware"], "POST", False),
        (["raftdjango.middleware.OverloadMiddleware"], "GET", False),
    ],
)
def test_a_health_check_skips_the_gate_only_if_no_view_runs(
    settings, middleware, method, is_exempt
):
    settings.MIDDLEWARE = middleware
    gate = RequestGate(1, timeout_s=35)
    with mock.patch.object(gate, "enter", wraps=gate.enter) as enter:
        with admit(gate, method, "/raft/health", 0):
            assert enter.called != is_exempt


@pytest.mark.parametrize(("forced", "root_path"), [("/shop", ""), (None, "/shop")])
def test_the_asgi_server_ignores_the_script_prefix(settings, monkeypatch, forced, root_path):
    settings.FORCE_SCRIPT_NAME = forced
    admits = mock.AsyncMock()
    monkeypatch.setattr(asgi_gate, "_patch_handler", mock.Mock())
    monkeypatch.setattr(asgi_gate.EarlyAdmission, "admits", admits)

    async def application(scope, receive, send):
        pass

    scope = {"type": "http", "method": "POST", "path": "/shop/buy", "root_path": root_path}
    asyncio.run(asgi_gate.GatedApplication(application)(scope, None, None))
    admits.assert_awaited_once_with("POST", "/buy")


def test_the_wsgi_server_decodes_the_path():
    gate = mock.Mock(**{"enter.side_effect": Overloaded})
    environ = {
        "REQUEST_METHOD": "POST",
        "SCRIPT_NAME": "/shop",
        "PATH_INFO": "/büro/raftdjango/cluster/".encode().decode("latin-1"),
    }
    with mock.patch("raftdjango.middleware.admission.entering.report_rejection"):
        wsgi.ProxiedApplication(mock.Mock(), gate)(environ, mock.Mock())
    assert gate.enter.call_args.args[0].kind is Kind.OPERATOR
