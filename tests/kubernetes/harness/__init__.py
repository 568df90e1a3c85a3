"""The interface that Kubernetes scenarios are written against."""

from .registry import Topology, scenario
from .rig import WORKSTATION_ADDRESS, machine_address
from .traffic import MODALITY
from .waiting import wait_until

__all__ = ["MODALITY", "WORKSTATION_ADDRESS", "Topology", "machine_address", "scenario", "wait_until"]
