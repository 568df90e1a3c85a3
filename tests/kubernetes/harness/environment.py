"""The operator's workstation, as one scenario sees it."""

import json
import os
import re
import signal
import subprocess
import tempfile
import time
from contextlib import suppress

from . import documentation, images, rig
from .load_balancer import Backend
from .traffic import PERMISSIONS, Traffic
from .waiting import wait_until

WORK_DIR = rig.STATE / "work"
DOCUMENTED_NAMESPACE = re.compile(r"(?<!\S)(-n|--namespace|namespace)([ =])pacsvault(?![\w-])")
DICOM_PORT = 11112
KUBECTL_TIMEOUT_S = 600
ERROR_OUTPUT_LIMIT = 4000
# Carries exported variables from one block to the next, as in an interactive shell.
SHELL_PROLOGUE = f"""
[ ! -e .exports ] || source ./.exports
trap 'export -p >"{WORK_DIR}/.exports"' EXIT
"""


class Environment:
    def __init__(self, topology, options, log_file):
        self.topology = topology
        self.namespace = topology.namespace
        self.options = options
        self.log_file = log_file
        self.work_dir = WORK_DIR
        # Replacements for every block. They last as long as the installation.
        self.replacements = dict(PERMISSIONS)
        self.replacements_file = WORK_DIR / ".replacements"
        if self.replacements_file.exists():
            self.replacements = json.loads(self.replacements_file.read_text())
        self.notes = []
        self.background_groups = []
        self.traffic = Traffic(WORK_DIR / "workload", self.dicom_backends, log_file)

    def close(self):
        self.traffic.close()
        for store in self.traffic.failed_stores():
            self.log(f"failed C-STORE: {store}")
        self.replacements_file.write_text(json.dumps(self.replacements))
        for group in self.background_groups:
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)

    def log(self, text):
        print(time.strftime("%H:%M:%S"), text.rstrip(), file=self.log_file, flush=True)

    def note(self, text):
        """Adds an observation to the report."""
        self.log(text)
        self.notes.append(text)

    def block(self, name, replacements=None):
        """Returns a block of the documentation, with example values such as addresses replaced."""
        text = documentation.find_block(name)
        for placeholder, value in (replacements or {}).items():
            assert placeholder in text, f"the documentation block {name} does not contain {placeholder!r}"
            text = text.replace(placeholder, str(value))
        for placeholder, value in self.replacements.items():
            text = text.replace(placeholder, str(value))
        return DOCUMENTED_NAMESPACE.sub(rf"\g<1>\g<2>{self.namespace}", text)

    def write_block(self, name, file, replacements=None):
        (self.work_dir / file).write_text(self.block(name, replacements))

    def run_block(self, name, replacements=None, check=True, timeout_s=600):
        return self.shell(self.block(name, replacements), check, timeout_s)

    def shell(self, script, check=True, timeout_s=600):
        """Runs a script in the work directory. Its background jobs run until the scenario ends."""
        self.log(f"$ {script}")
        # A background job would keep a pipe open, so collect the output in a file.
        with tempfile.TemporaryFile("a+", errors="replace") as output_file:
            process = subprocess.Popen(
                ["bash", "-euo", "pipefail", "-c", SHELL_PROLOGUE + script],
                cwd=self.work_dir,
                stdin=subprocess.DEVNULL,
                stdout=output_file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            try:
                status = process.wait(timeout_s)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, 0)
                    self.background_groups.append(process.pid)
                output_file.seek(0)
                output = output_file.read()
                self.log(output)
        if check and status != 0:
            raise RuntimeError(f"exit status {status} from:\n{script}\n{output[-ERROR_OUTPUT_LIMIT:]}")
        return subprocess.CompletedProcess(script, status, output)

    def kubectl(self, *arguments, context=None, stdin=None, check=True):
        command = ["kubectl", "--namespace", self.namespace]
        if context:
            command += ["--context", context]
        command += arguments
        result = subprocess.run(
            command, cwd=self.work_dir, input=stdin, capture_output=True, text=True, timeout=KUBECTL_TIMEOUT_S
        )
        if check and result.returncode != 0:
            raise RuntimeError(f"{command} failed: {result.stdout[-ERROR_OUTPUT_LIMIT:]}{result.stderr}")
        return result.stdout

    def get(self, *arguments, context=None):
        return json.loads(self.kubectl("get", *arguments, "--output", "json", context=context))

    def rig(self, *arguments):
        self.log("$ rig " + " ".join(map(str, arguments)))
        return rig.run(*arguments)

    def load_derived_image(self, tag, programs):
        """Loads a variant of the image under test. `programs` maps program names to their replacement files."""
        archive = self.work_dir / f"image-{tag}.tar"
        images.derive_image(self.options.image, tag, programs, archive)
        self.rig("load", archive)
        archive.unlink()

    def dicom_backends(self):
        backends = []
        for context in self.topology.clusters:
            services = self.get("services", "--field-selector", "metadata.name=pacsvault-dicom", context=context)
            for service in services["items"]:
                spec = service["spec"]
                node_port = next(port["nodePort"] for port in spec["ports"] if port["port"] == DICOM_PORT)
                for machine in self.get("nodes", context=context)["items"]:
                    address = rig.machine_address(machine["metadata"]["name"])
                    backends.append(Backend(address, node_port, spec.get("healthCheckNodePort")))
        return backends

    def dicom_endpoint(self):
        """Returns the address and node port of a machine that has a ready gateway."""
        backends = self.dicom_backends()
        backend = wait_until("a gateway is reachable", lambda: next(filter(Backend.check_health, backends), None))
        return backend.address, backend.port

    def verify_images(self):
        """Checks every image that has been acknowledged since the installation, and returns their number."""
        self.log("verifying images")
        count = self.traffic.verify()
        self.log(f"verified {count} images")
        return count

    def wait_until_healthy(self, timeout_s=300):
        wait_until("all workloads are ready", lambda: all(map(self._is_healthy, self.topology.clusters)), timeout_s)

    def log_diagnostics(self):
        for context in self.topology.clusters:
            commands = [("get", "pods,pvc", "--output", "wide"), ("events",)]
            for pod in self.kubectl("get", "pods", "--output", "name", context=context, check=False).split():
                commands.append(("logs", pod, "--all-containers", "--tail=60", "--request-timeout=3s"))
            for command in commands:
                output = self.kubectl(*command, context=context, check=False)
                self.log(f"$ kubectl --context {context} {' '.join(command)}\n{output}")

    def _is_healthy(self, context):
        for workload in self.get("deployments,statefulsets", context=context)["items"]:
            status = workload["status"]
            if status.get("observedGeneration") != workload["metadata"]["generation"]:
                return False
            counters = ["replicas", "readyReplicas"]
            if workload["kind"] == "Deployment":
                counters.append("updatedReplicas")
            if any(status.get(counter, 0) != workload["spec"]["replicas"] for counter in counters):
                return False
        return True
