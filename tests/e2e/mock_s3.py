"""An S3 server in memory, whose treatment of conditional writes a test chooses."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlparse


class Bucket:
    def __init__(self):
        self.files = {}
        # Each PUT's key, and whether it was conditional.
        self.puts = []
        # Gives the status and the error code with which a conditional PUT fails, or None.
        self.failure = lambda: None
        self.env = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}

    def listing(self, prefix):
        files = {key.removeprefix(prefix): body for key, body in self.files.copy().items() if key.startswith(prefix)}
        rows = [
            f"<CommonPrefixes><Prefix>{prefix}{name}</Prefix></CommonPrefixes>"
            if name.endswith("/")
            else f"<Contents><Key>{prefix}{name}</Key><Size>{len(files[name])}</Size>"
            "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
            for name in sorted({"".join(name.partition("/")[:2]) for name in files})
        ]
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode()


class Handler(BaseHTTPRequestHandler):
    bucket: Bucket

    def log_message(self, *_):
        pass

    def answer(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"0"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def key(self):
        return unquote(urlparse(self.path).path).removeprefix("/bucket/")

    def do_PUT(self):
        body, is_conditional = self.rfile.read(int(self.headers["Content-Length"])), "If-None-Match" in self.headers
        self.bucket.puts.append((self.key(), is_conditional))
        if is_conditional and (failure := self.bucket.failure()):
            self.answer(failure[0], f"<Error><Code>{failure[1]}</Code></Error>".encode())
        elif is_conditional and self.key() in self.bucket.files:
            self.answer(412)
        else:
            self.bucket.files[self.key()] = body
            self.answer(200)

    def do_GET(self):
        query = parse_qs(urlparse(self.path).query)
        if "list-type" in query:
            self.answer(200, self.bucket.listing(query.get("prefix", [""])[0]))
        elif self.key() in self.bucket.files:
            self.answer(200, self.bucket.files[self.key()])
        else:
            self.answer(404)

    do_HEAD = do_GET

    def do_DELETE(self):
        self.bucket.files.pop(self.key(), None)
        self.answer(204)


@contextmanager
def serving():
    """Yields the bucket `s3://bucket`. Its `env` leads a command to it."""
    bucket = Bucket()
    with ThreadingHTTPServer(("127.0.0.1", 0), type("BucketHandler", (Handler,), {"bucket": bucket})) as server:
        bucket.env["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield bucket
        finally:
            server.shutdown()
