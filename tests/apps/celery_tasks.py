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


def payload(number):
    return f"{number:08}" * (int(os.environ["JOB_BYTES"]) // 8)


@app.task(ignore_result=True)
def record(number, text):
    """Creates a file for the job, if its payload is intact."""
    assert text == payload(number)
    open(f"{os.environ['RECORDS']}/{number}", "w").close()


@app.task
def total(numbers):
    return sum(numbers)
