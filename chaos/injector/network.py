"""Connects the hosts of a cluster.

Host N of site number S has its own network namespace and the address 10.S.0.N. The namespace of this process is the router
between them. Faults apply only to forwarded packets, so a client that runs here reaches each host as if it were next to it.
"""

import contextlib
import itertools
import random
import re
import subprocess
import sys
from pathlib import Path

from .system import run

SITES = "abcde"


def subnet_of(site):
    return f"10.{SITES.index(site) + 1}.0.0/16"


class Loopback:
    """The network without root. It has no faults."""

    client_address = "127.0.0.1"

    def __init__(self):
        self.prefix = f"127.{random.randrange(100, 200)}.{random.randrange(256)}"
        self.numbers = itertools.count(1)

    def add_host(self, _name, _site):
        return f"{self.prefix}.{next(self.numbers)}", []


class Network:
    """Requires `enter_namespaces`."""

    client_address = "10.0.0.1"

    def __init__(self):
        self.numbers = itertools.count(1)
        self.delay_lines = []
        run(f"ip address add {self.client_address} dev lo")
        for setting, value in {"ip_forward": 1, "conf/all/rp_filter": 0, "conf/default/rp_filter": 0}.items():
            Path("/proc/sys/net/ipv4", setting).write_text(str(value))
        rules = [f"ip saddr {subnet} ip daddr != {subnet} counter" for subnet in map(subnet_of, SITES)]
        self._add_table("traffic", rules)

    def add_host(self, name, site):
        """Returns the address of a new host, and the prefix with which a command runs on it."""
        number = next(self.numbers)
        address = subnet_of(site).replace("0/16", str(number))
        # Several clusters can share the network.
        name = f"{name}-{number}"
        run(f"ip netns add {name}")
        run(f"ip link add name host{number} up type veth peer name eth0 netns {name}")
        run(f"ip route add {address} dev host{number}")
        commands = ["link set lo up", "link set eth0 up", f"address add {address} dev eth0"]
        commands.append(f"route add default via {self.client_address} dev eth0 onlink")
        run(f"ip -netns {name} -batch -", input="\n".join(commands))
        return address, ["nsenter", f"--net=/run/netns/{name}"]

    def inter_site_bytes(self):
        """Returns the total size of the packets that were sent from one site to another."""
        return sum(map(int, re.findall(r"bytes (\d+)", run("nft list table ip traffic"))))

    @contextlib.contextmanager
    def drop(self, links, condition=""):
        """Drops the packets that match an nftables expression. A link is a source and a destination address or subnet."""
        table = f"fault{next(self.numbers)}"
        self._add_table(table, [f"ip saddr {source} ip daddr {target} {condition} drop" for source, target in links])
        yield
        run(f"nft delete table ip {table}")

    def isolate(self, site, condition=""):
        """Drops the packets that enter or leave a site."""
        subnet = subnet_of(site)
        return self.drop(itertools.permutations([subnet, f"!= {subnet}"]), condition)

    @contextlib.contextmanager
    def slow(self, source_site, target_site, delay_ms, mbit_per_s=None):
        """Delays the packets from one site to another, and limits their rate."""
        table = 1000 + next(self.numbers)
        device = f"delay{table}"
        command = [sys.executable, Path(__file__).with_name("delay_line.py"), device, str(delay_ms)]
        process = subprocess.Popen(command, stdout=subprocess.PIPE)
        process.stdout.readline()
        self.delay_lines.append(process)
        run(f"ip link set {device} txqueuelen 10000 up")
        if mbit_per_s:
            run(f"tc qdisc add dev {device} root tbf rate {mbit_per_s}mbit burst 128k latency 100ms")
        run(f"ip route add default dev {device} table {table}")
        rules = [f"iif {device} table main priority 1"]
        rules.append(f"from {subnet_of(source_site)} to {subnet_of(target_site)} table {table} priority 2")
        for rule in rules:
            run(f"ip rule add {rule}")
        yield
        for rule in reversed(rules):
            run(f"ip rule delete {rule}")
        self.delay_lines.remove(process)
        process.kill()
        process.communicate()

    def _add_table(self, name, rules):
        # A delayed packet is forwarded twice.
        chain = "\n".join(["type filter hook forward priority 0", 'iifname "delay*" accept', *rules])
        run("nft -f -", input=f"table ip {name} {{\nchain forward {{\n{chain}\n}}\n}}\n")
