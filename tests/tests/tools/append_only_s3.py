"""Runs an S3 service (moto) with the bucket `backups`, in which only the access key `admin` can delete or overwrite.

Other clients must send Content-MD5 with each object, as Object Lock requires. The script prints its port, and exits
when its standard input is closed. An optional argument is the address to listen on.
"""

import logging
import sys
import threading

from moto.server import create_backend_app
from werkzeug.serving import make_server
from werkzeug.test import Client

moto = create_backend_app("s3")
written_paths = set()


def append_only_app(environ, start_response):
    method = environ["REQUEST_METHOD"]
    path = environ["PATH_INFO"]
    creates_object = method == "PUT" and path not in written_paths and "HTTP_CONTENT_MD5" in environ
    if not (
        method in ("GET", "HEAD") or creates_object or "Credential=admin/" in environ.get("HTTP_AUTHORIZATION", "")
    ):
        start_response("403 Forbidden", [("Content-Type", "application/xml")])
        return [b"<Error><Code>AccessDenied</Code><Message>append only</Message></Error>"]
    if creates_object:
        written_paths.add(path)
    return moto(environ, start_response)


logging.getLogger("werkzeug").setLevel(logging.ERROR)
assert Client(moto).put("/backups", base_url="http://127.0.0.1").status_code == 200
address = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1"
server = make_server(address, 0, append_only_app, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
