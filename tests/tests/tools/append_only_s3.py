"""An S3 service (moto) with the bucket `backups`, in which only the key `admin` deletes or replaces anything.

Others must send each object with its MD5, as Object Lock asks. It prints its port, and ends with its standard input.
"""

import logging
import sys
import threading

from moto.server import create_backend_app
from werkzeug.serving import make_server
from werkzeug.test import Client

moto = create_backend_app("s3")
written = set()


def guarded(environ, start_response):
    method, path = environ["REQUEST_METHOD"], environ["PATH_INFO"]
    adds = method == "PUT" and path not in written and "HTTP_CONTENT_MD5" in environ
    if not (method in ("GET", "HEAD") or adds or "Credential=admin/" in environ.get("HTTP_AUTHORIZATION", "")):
        start_response("403 Forbidden", [("Content-Type", "application/xml")])
        return [b"<Error><Code>AccessDenied</Code><Message>append only</Message></Error>"]
    if adds:
        written.add(path)
    return moto(environ, start_response)


logging.getLogger("werkzeug").setLevel(logging.ERROR)
assert Client(moto).put("/backups", base_url="http://127.0.0.1").status_code == 200
server = make_server("127.0.0.1", 0, guarded, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
