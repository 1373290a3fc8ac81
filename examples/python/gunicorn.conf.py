"""The settings of gunicorn for web.py."""


def post_worker_init(worker):
    import web

    web.start_worker()
