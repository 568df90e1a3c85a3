"""Declarations of topologies and scenarios."""

from dataclasses import dataclass
from typing import Callable

SCENARIOS = []


@dataclass(frozen=True, eq=False)
class Topology:
    """An installation that several scenarios share."""

    name: str
    # The machines of each Kubernetes cluster, by kubectl context.
    clusters: dict[str, list[str]]
    # Installs pacsvault so that MODALITY can store and retrieve from WORKSTATION_ADDRESS.
    install: Callable
    namespace: str = "pacsvault"
    # False if `install` loads the images itself.
    preload_images: bool = True


@dataclass(frozen=True)
class Scenario:
    name: str
    topology: Topology
    run: Callable
    # A limit of None is not checked.
    max_interruption_s: float | None = None
    max_failed_stores: int | None = None

    @property
    def is_installation(self):
        return self.run is self.topology.install


def scenario(topology, max_interruption_s=60, max_failed_stores=None):
    """Registers a function that takes an `Environment`. It must leave the installation usable for other scenarios."""

    def register(function):
        if all(known.topology is not topology for known in SCENARIOS):
            SCENARIOS.append(Scenario(f"{topology.name}-install", topology, topology.install))
        name = function.__name__.replace("_", "-")
        SCENARIOS.append(Scenario(name, topology, function, max_interruption_s, max_failed_stores))
        return function

    return register
