from django.urls import path
from rest_framework.routers import SimpleRouter

from tests.system.workloads.api.project import views

router = SimpleRouter(trailing_slash=False)
router.register("documents", views.DocumentViewSet)
router.register("orders", views.OrderViewSet)

urlpatterns = [
    *router.urls,
    path("signup", views.sign_up),
    path("token", views.TokenView.as_view()),
    path("login/<username>", views.log_in),
    path("profile", views.profile),
    path("ban/<username>", views.ban),
    path("oauth/authorize", views.authorize),
    path("oauth/token", views.exchange_code),
    path("webhook", views.payment_webhook),
    path("cache/<key>", views.CacheView.as_view()),
    path("files/<name>", views.FileView.as_view()),
    path("step", views.perform_step),
    path("step/in-pool", views.perform_step_in_pool),
    path("step/in-coroutine", views.call_api_in_coroutine),
]
