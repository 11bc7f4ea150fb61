from functools import cache

import tertulia


@cache
def client():
    return tertulia.connect()
