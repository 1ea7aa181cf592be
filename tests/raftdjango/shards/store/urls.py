"""The admin, in which superusers choose the tenant."""

from django.contrib import admin
from django.http import HttpResponse
from django.urls import path

from raftdjango.shards import AdminShardMiddleware
from tests.raftdjango.shards.store.tenants.models import Tenant


class TenantMiddleware(AdminShardMiddleware):
    def get_key(self, request):
        return request.headers.get("Tenant")

    def get_choices(self, request):
        return dict(Tenant.objects.values_list("pk", "name")) if request.user.is_superuser else {}


urlpatterns = [
    path("admin/", admin.site.urls),
    path("key", lambda request: HttpResponse(str(request.shard_key))),
]
