"""A minimal project, without the middleware and the secrets that a real site needs."""

ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.views"
TASKS = {"default": {"BACKEND": "shop.backend.TertuliaBackend", "QUEUES": ["default"]}}
