"""The faults. Each function injects one, ends it, and returns when all hosts are up again.

Only a fault that destroys a disk may run a command to end it.
"""

import contextlib
import itertools
import signal
import time

from .cluster import NODE_PORT
from .experiment import RECOVERY_TIMEOUT_S
from .network import subnet_of
from .system import wait_until

FAULTS = {}
# The faults that need neither root nor loop devices.
PROCESS_FAULTS = ["kill", "pause", "rolling-outage", "clock"]


def fault(function):
    FAULTS[function.__name__.replace("_", "-")] = function
    return function


@contextlib.contextmanager
def failure(experiment, text, **expectations):
    with experiment.disruption(text, **expectations):
        yield
        experiment.wait_until_up()


@contextlib.contextmanager
def killed(hosts):
    for host in hosts:
        host.stop()
    yield
    for host in hosts:
        host.start()


@contextlib.contextmanager
def powered_off(cluster, hosts):
    """The hosts lose their unsynced writes, and their connections are not reset."""
    disks = [disk for host in hosts for disk in host.disks.values()]
    with cluster.network.drop((host.address, "0.0.0.0/0") for host in hosts):
        for host in hosts:
            host.send_signal(signal.SIGSTOP)
        for disk in disks:
            disk.fail()
        with killed(hosts):
            yield
            for disk in disks:
                disk.remount()


def choose_node(cluster, random):
    """Prefers the leader, whose failure is the hardest case."""
    other = random.choice(cluster.members())
    return random.choice([other, cluster.leader()])


def choose_node_or_site(cluster, random):
    """Returns a description, the hosts, and the sites whose gateway is among them."""
    node = choose_node(cluster, random)
    return random.choice([(node.name, [node], []), (f"site {node.site}", cluster.select(site=node.site), [node.site])])


def choose_link(cluster, random):
    site = choose_node(cluster, random).site
    return site, random.choice(cluster.topology.sites.replace(site, ""))


def choose_disk(cluster, random):
    host = choose_node(cluster, random)
    disk = random.choice(list(host.disks.values()))
    return f"{'the data directory' if disk.mount_point == host.data_dir else 'a volume'} of {host.name}", disk


def volumes_of(hosts):
    return [host.disks[path] for host in hosts for path in host.volume_dirs]


def choose_storage_site(cluster, random):
    site = random.choice(cluster.topology.storage_sites)
    return site, cluster.select("node", site=site)


def stay_off_until_now(cluster):
    """A cluster that was created in the past is stopped, and starts again at the true time, which the workload uses."""
    with killed(cluster.select()):
        for owner in [cluster, *cluster.select()]:
            owner.clock.set("+0")
    wait_until("all hosts to be up", cluster.is_up)


@fault
def kill(experiment, random):
    """A node or a site receives SIGKILL."""
    name, hosts, down = choose_node_or_site(experiment.cluster, random)
    with failure(experiment, f"Kill {name}", down=down), killed(hosts):
        experiment.hold(random)


@fault
def pause(experiment, random):
    """A node or a site receives SIGSTOP."""
    name, hosts, down = choose_node_or_site(experiment.cluster, random)
    with failure(experiment, f"Pause {name}", down=down):
        for host in hosts:
            host.send_signal(signal.SIGSTOP)
        experiment.hold(random)
        for host in hosts:
            host.send_signal(signal.SIGCONT)


@fault
def rolling_outage(experiment, random):
    """The sites are killed in turn, without time for repair."""
    with failure(experiment, "Kill each site in turn", is_tolerated=False):
        for site in experiment.cluster.topology.sites:
            with killed(experiment.cluster.select(site=site)):
                time.sleep(random.uniform(2, 15))


@fault
def clock(experiment, random):
    """The clock of a node is wrong by minutes, days or years. The run also begins with three days without power."""
    host = choose_node(experiment.cluster, random)
    offset = random.choice("+-") + random.choice(["10m", "3d", "2y"])
    with failure(experiment, f"Shift the clock of {host.name} by {offset}"):
        host.clock.set(offset)
        experiment.hold(random)
        host.clock.set("+0")


@fault
def site_outage(experiment, random):
    """The leader's site loses power."""
    cluster = experiment.cluster
    site = cluster.leader().site
    with failure(experiment, f"Power off site {site}", down=[site]), powered_off(cluster, cluster.select(site=site)):
        experiment.hold(random)


@fault
def power_loss(experiment, random):
    """A node or a site loses power."""
    name, hosts, down = choose_node_or_site(experiment.cluster, random)
    with failure(experiment, f"Power off {name}", down=down), powered_off(experiment.cluster, hosts):
        experiment.hold(random)


@fault
def blackout(experiment, _random):
    """All sites lose power at the same moment."""
    cluster = experiment.cluster
    with failure(experiment, "Power off all sites", is_tolerated=False), powered_off(cluster, cluster.select()):
        pass


@fault
def isolate(experiment, random):
    """A site loses all of its links."""
    site = choose_node(experiment.cluster, random).site
    with failure(experiment, f"Isolate site {site}", down=[site]), experiment.cluster.network.isolate(site):
        experiment.hold(random)


@fault
def cut_link(experiment, random):
    """The link between the leader's site and one other site drops all packets."""
    cluster = experiment.cluster
    site = cluster.leader().site
    other = random.choice(cluster.topology.sites.replace(site, ""))
    links = itertools.permutations([subnet_of(site), subnet_of(other)])
    with failure(experiment, f"Cut the link between {site} and {other}"), cluster.network.drop(links):
        experiment.hold(random)


@fault
def one_way(experiment, random):
    """One site cannot send packets to another, or cannot connect to it."""
    source, target = random.sample(choose_link(experiment.cluster, random), 2)
    name, condition = random.choice([("packets", ""), ("connections", f"tcp dport {NODE_PORT}")])
    links = [(subnet_of(source), subnet_of(target))]
    with failure(experiment, f"Drop {name} from {source} to {target}"), experiment.cluster.network.drop(links, condition):
        experiment.hold(random)


@fault
def partition(experiment, random):
    """A random third of the pairs of hosts cannot reach each other."""
    pairs = list(itertools.combinations([host.address for host in experiment.cluster.select()], 2))
    links = random.sample(pairs, len(pairs) // 3)
    with failure(experiment, "Partition the hosts at random", is_tolerated=False), experiment.cluster.network.drop(links):
        experiment.hold(random)


@fault
def packet_loss(experiment, random):
    """The links of a site lose some packets."""
    site = choose_node(experiment.cluster, random).site
    percent = random.choice([1, 5, 20])
    with failure(experiment, f"Lose {percent}% of the packets of site {site}", is_tolerated=False):
        with experiment.cluster.network.isolate(site, f"numgen random mod 100 < {percent}"):
            experiment.hold(random, expects_warning=False)


@fault
def slow_link(experiment, random):
    """A link has a long delay and little bandwidth."""
    network = experiment.cluster.network
    site, other = choose_link(experiment.cluster, random)
    limits = {"delay_ms": random.choice([40, 200]), "mbit_per_s": random.choice([1, 10])}
    text = "Slow the link between {} and {} to {delay_ms} ms, {mbit_per_s} Mbit/s".format(site, other, **limits)
    with failure(experiment, text, is_tolerated=False):
        with network.slow(site, other, **limits), network.slow(other, site, **limits):
            experiment.hold(random, expects_warning=False)


@fault
def io_error(experiment, random):
    """A disk returns EIO until it is mounted again."""
    name, disk = choose_disk(experiment.cluster, random)
    with failure(experiment, f"Fail {name}"):
        disk.fail()
        experiment.hold(random)
        disk.reattach()


@fault
def site_io_error(experiment, random):
    """All volumes of a site return EIO, as during the failover of a SAN."""
    site, hosts = choose_storage_site(experiment.cluster, random)
    with failure(experiment, f"Fail the volumes of site {site}"):
        for disk in volumes_of(hosts):
            disk.fail()
        experiment.hold(random)
        for disk in volumes_of(hosts):
            disk.reattach()


@fault
def read_only_mounts(experiment, random):
    """A site restarts with read-only volumes, which become writable later."""
    site, hosts = choose_storage_site(experiment.cluster, random)
    with failure(experiment, f"Mount the volumes of site {site} read-only", down=[site]):
        with killed(hosts):
            for disk in volumes_of(hosts):
                disk.set_mode("ro")
        experiment.hold(random)
        for disk in volumes_of(hosts):
            disk.set_mode("rw")


@fault
def exchanged_mounts(experiment, random):
    """A node restarts, and finds each of its volumes at the mount point of the other."""
    host = random.choice(experiment.cluster.select("node"))
    with failure(experiment, f"Exchange the volumes of {host.name}"), killed([host]):
        first, second = volumes_of([host])
        first.exchange(second)


@fault
def disk_stall(experiment, random):
    """A disk stops completing writes."""
    name, disk = choose_disk(experiment.cluster, random)
    with failure(experiment, f"Stall {name}"), disk.frozen():
        experiment.hold(random)


@fault
def disk_full(experiment, random):
    """Another program fills a disk."""
    name, disk = choose_disk(experiment.cluster, random)
    with failure(experiment, f"Fill {name}"), disk.full():
        # Health is rightly OK while the other volumes keep every write fully redundant.
        experiment.hold(random, expects_warning=False)


@fault
def bit_flips(experiment, random):
    """A volume is corrupted silently, and scrubbed later."""
    host = random.choice(experiment.cluster.select("node"))
    with failure(experiment, f"Corrupt a volume of {host.name}"):
        random.choice(volumes_of([host])).flip_bits(random, count=30)
        experiment.hold(random, expects_warning=False)
        # The command fails because it finds corruption.
        experiment.cluster.cli(f"storage scrub start --node {host.name} --wait", check=False)


@fault
def wipe(experiment, random):
    """The disk of a volume dies, and is replaced with an empty one."""
    host = random.choice(experiment.cluster.select("node"))
    disk = random.choice(volumes_of([host]))
    with failure(experiment, f"Wipe a volume of {host.name}"):
        disk.fail()
        experiment.hold(random)
        disk.replace()
        experiment.cluster.execute([*host.prefix, *host.command, "add-volume", disk.mount_point, "--replace"])


@fault
def lost_metadata(experiment, random):
    """The disk of a node's data directory dies, and is replaced with an empty one."""
    host = random.choice(experiment.cluster.select("node"))
    disk = host.disks[host.data_dir]
    with failure(experiment, f"Wipe the data directory of {host.name}"):
        disk.fail()
        experiment.hold(random)
        with killed([host]):
            disk.replace()
            experiment.cluster.execute([*host.prefix, *host.command, "--reset-replica"])
        # The status still shows its predecessor as up.
        wait_until(f"{host.name} to rejoin", host.is_ready, RECOVERY_TIMEOUT_S)
