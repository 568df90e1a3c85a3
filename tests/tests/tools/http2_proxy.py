"""Offers HTTP/2 in front of a gateway with HAProxy, as docs/reference/http-authentication.md describes."""

import atexit
import socket
import subprocess
from pathlib import Path

CONFIG = """
global
    maxconn 200
    nbthread 1
defaults
    mode http
    timeout connect 120s
    timeout client 120s
    timeout server 120s
listen proxy
    bind fd@{proxy_fd} ssl crt proxy.pem alpn h2
    http-request deny deny_status 505 content-type text/plain string HTTP/2 unless {{ fc_http_major 2 }}
    server gateway {gateway_address}
listen bridge
    bind fd@{bridge_fd}
    option http-buffer-request
    server proxy {proxy_address} ssl verify none alpn h2
"""


class Http2Proxy:
    """A proxy that runs until this program exits. The current directory must be that of the cluster.

    `url` accepts only HTTP/2. Clients that lack HTTP/2, such as boto3, use `bridge_url`, which sends their requests to
    `url`.
    """

    def __init__(self, gateway_url):
        Path("proxy.pem").write_text(Path("pki/node-server.pem").read_text() + Path("pki/node-server.key").read_text())
        with socket.create_server(("127.0.0.1", 0)) as proxy, socket.create_server(("127.0.0.1", 0)) as bridge:
            proxy_address = "%s:%d" % proxy.getsockname()
            self.url = "https://" + proxy_address
            self.bridge_url = "http://%s:%d" % bridge.getsockname()
            config = Path(f"proxy-{proxy_address}.cfg").resolve()
            config.write_text(
                CONFIG.format(
                    proxy_fd=proxy.fileno(),
                    bridge_fd=bridge.fileno(),
                    proxy_address=proxy_address,
                    gateway_address=gateway_url.removeprefix("http://"),
                )
            )
            process = subprocess.Popen(["haproxy", "-db", "-f", config], pass_fds=[proxy.fileno(), bridge.fileno()])
        atexit.register(process.kill)
