"""Creates webhook secrets, and verifies signatures with an independent library."""

import base64
import os

import standardwebhooks


def new_webhook_secret():
    return "whsec_" + base64.b64encode(os.urandom(24)).decode()


def verify(request, secret):
    standardwebhooks.Webhook(secret).verify(request.body, request.headers)
    return request.json
