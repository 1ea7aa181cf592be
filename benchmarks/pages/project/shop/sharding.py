"""Shards the shop by the product in the request's path."""

import re

from django.http import HttpRequest

from raftdjango.shards import ShardMiddleware


class ProductMiddleware(ShardMiddleware):
    def get_key(self, request: HttpRequest) -> str:
        product = re.search(r"[0-9]+", request.path)
        return product[0] if product else "0"
