"""Views as a project would write them for a single database server."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

from django.contrib.auth import login
from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import Http404, JsonResponse
from django.shortcuts import aget_object_or_404, get_object_or_404
from rest_framework import serializers, status, viewsets
from rest_framework.authtoken.models import Token
from rest_framework.decorators import api_view, permission_classes
from rest_framework.permissions import AllowAny
from rest_framework.response import Response
from rest_framework.views import APIView

from tests.system.workloads.api.project import steps
from tests.system.workloads.api.project.models import Document, Grant, Order

_pool = ThreadPoolExecutor(1)
"""A pool whose thread outlives the requests, and does not have their context."""


class DocumentSerializer(serializers.ModelSerializer):
    class Meta:
        model = Document
        fields = "__all__"


class DocumentViewSet(viewsets.ModelViewSet):
    queryset = Document.objects.all()
    serializer_class = DocumentSerializer


class OrderSerializer(serializers.ModelSerializer):
    class Meta:
        model = Order
        fields = "__all__"


class OrderViewSet(viewsets.ModelViewSet):
    queryset = Order.objects.all()
    serializer_class = OrderSerializer


def _issue_token(username):
    token = Token.objects.create(user=User.objects.create(username=username))
    return Response({"token": token.key}, status.HTTP_201_CREATED)


@api_view(["POST"])
@permission_classes([AllowAny])
def sign_up(request):
    return _issue_token(request.data["username"])


class TokenView(APIView):
    def get(self, request):
        return Response({"username": request.user.username})

    def delete(self, request):
        request.auth.delete()
        return Response(status=status.HTTP_204_NO_CONTENT)


def log_in(request, username):
    login(request, User.objects.create(username=username))
    return JsonResponse({})


def profile(request):
    if not request.user.is_authenticated:
        return JsonResponse({}, status=status.HTTP_401_UNAUTHORIZED)
    return JsonResponse({"username": request.user.username})


def ban(request, username):
    user = get_object_or_404(User, username=username)
    user.is_active = False
    user.save()
    return JsonResponse({})


@api_view(["POST"])
@permission_classes([AllowAny])
def authorize(request):
    Grant.objects.create(code=request.data["code"])
    return Response(status=status.HTTP_201_CREATED)


@api_view(["POST"])
@permission_classes([AllowAny])
def exchange_code(request):
    get_object_or_404(Grant, code=request.data["code"]).delete()
    return _issue_token(request.data["username"])


async def payment_webhook(request):
    """Record a payment. The view is asynchronous, so its queries run in another thread."""
    event = json.loads(request.body)
    order = await aget_object_or_404(Order, name=event["order"])
    order.status = event["status"]
    await order.asave()
    return JsonResponse({})


def perform_step(request):
    return _step_response(*steps.perform(_step_of(request)))


def perform_step_in_pool(request):
    return _step_response(*_pool.submit(steps.perform, _step_of(request)).result())


async def call_api_in_coroutine(request):
    """Perform the action `call_api`, with the asynchronous ORM."""
    step = _step_of(request)
    model = steps.MODELS[step["table"]]
    await steps.MODELS[step["first_table"]].objects.aexists()
    if not await asyncio.to_thread(steps.create_elsewhere, step):
        return _step_response(*steps.CALL_FAILED)
    name = await model.objects.filter(name=step["name"]).values_list("name", flat=True).afirst()
    return _step_response(status.HTTP_200_OK, name)


def _step_of(request):
    return json.loads(request.GET.get("data") or request.body)


def _step_response(status, data):
    return JsonResponse(data, status=status, safe=False)


class CacheView(APIView):
    def get(self, request, key):
        return Response({"value": cache.get(key)})

    def put(self, request, key):
        cache.set(key, request.data["value"], timeout=None)
        return Response()


class FileView(APIView):
    def get(self, request, name):
        try:
            with default_storage.open(name) as file:
                return Response({"value": file.read().decode()})
        except FileNotFoundError:
            raise Http404 from None

    def put(self, request, name):
        default_storage.save(name, ContentFile(request.data["value"].encode()))
        return Response()

    def delete(self, request, name):
        default_storage.delete(name)
        return Response(status=status.HTTP_204_NO_CONTENT)
