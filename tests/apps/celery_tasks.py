"""What the Celery worker of apps.py runs."""

import os

from celery import Celery

URL = f"redis://127.0.0.1:{os.environ['PORT']}/0"
app = Celery("celery_tasks", broker=URL, backend=URL)


@app.task
def add(a, b):
    return a + b


@app.task
def touch(path):
    open(path, "w").close()


@app.task
def total(numbers):
    return sum(numbers)
