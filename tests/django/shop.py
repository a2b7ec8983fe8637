"""A Django project in one file: its admin site, a login, an API, and the view that the agent asks."""

import sys

import django
from django.conf import settings
from django.core.management import call_command
from django.http import HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

address, database = sys.argv[1:]
settings.configure(
    SECRET_KEY="of this test",
    ALLOWED_HOSTS=["shop.example.com"],
    USE_X_FORWARDED_HOST=True,
    ROOT_URLCONF=__name__,
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    STATIC_URL="/static/",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}},
    INSTALLED_APPS=[
        f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {
                "context_processors": [
                    "django.template.context_processors.request",
                    "django.contrib.auth.context_processors.auth",
                    "django.contrib.messages.context_processors.messages",
                ]
            },
        }
    ],
)
django.setup()


def check(request):
    if not request.user.is_authenticated:
        return HttpResponse(status=401)
    return HttpResponse(headers={"X-User": request.user.username})


@csrf_exempt
def who(request):
    """Knows nothing of logins and CORS."""
    return JsonResponse({"user": request.headers.get("X-User"), "method": request.method})


def serve():
    # These need the settings.
    from django.contrib import admin
    from django.contrib.auth import get_user_model, views

    login = views.LoginView.as_view(template_name="admin/login.html", redirect_field_name="rd")
    urlpatterns.extend([path("admin/", admin.site.urls), path("login", login)])
    call_command("migrate", verbosity=0)
    get_user_model().objects.create_superuser("ana", password="of this test")
    call_command("runserver", address, "--noreload", "--insecure")


urlpatterns = [
    path("", lambda _: HttpResponse("<h1>Shop</h1>" + "<p>Things to buy</p>" * 100)),
    path("auth/check", check),
    path("api/who", who),
]
serve()
