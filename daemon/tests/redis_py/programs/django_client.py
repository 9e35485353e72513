import itertools
import os
import time

import django
from django.conf import settings
from django.core.cache import cache
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from django.views.decorators.cache import cache_page

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{os.environ['PORT']}"}},
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="of a test",
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
django.setup()
renderings = itertools.count(1)


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["visits"])


def leave(request):
    request.session.flush()
    return HttpResponse("gone")


urlpatterns = [path("visit", visit), path("leave", leave), path("page", cache_page(600)(lambda _: HttpResponse(next(renderings))))]


def get(browser, page):
    return browser.get(page).content.decode()


cache.set_many({"a": [1], "b": "two"})
print(cache.add("n", 40), cache.add("n", 0), cache.incr("n", 2), cache.get_many(["a", "b", "c"]))
cache.set("brief", "gone", timeout=1)
cache.set("long", "kept", timeout=600)
time.sleep(1.1)
print(cache.get("brief"), cache.touch("long", None), cache.get("long"))
ada, bob = Client(), Client()
print(get(ada, "/visit"), get(ada, "/visit"), get(bob, "/visit"), get(ada, "/visit"))
print(get(ada, "/leave"), get(ada, "/visit"))
pages = [get(ada, "/page"), get(bob, "/page")]
cache.clear()
print(*pages, get(ada, "/page"))
