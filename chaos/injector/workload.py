"""Runs `pacsvault-workload` against the cluster. See docs/operations/chaos-testing.md."""

import contextlib
import json
import subprocess

import boto3
from botocore.config import Config

from .system import EXIT_WITH_PARENT, Failure, run, wait_until

# The CA of the gateways' HTTPS certificates, relative to the cluster's directory.
WEB_PKI = "web-pki"
CONFIG = """\
ae_title = "WORKLOAD"
called_ae_title = "PACSVAULT"
web = {{authorization_file = "web-authorization", ca = "{web_pki}/ca.pem"}}
s3 = {{bucket = "workload", access_key_id = "{key[access_key_id]}", secret_access_key = "{key[secret_access_key]}"}}
grpc = {{tenant = "main", ca = "{pki}/ca.pem", cert = "{pki}/application-workload.pem", key = "{pki}/application-workload.key"}}
"""
SITE_CONFIG = """
[sites.{host.site}]
dicom = "{host.address}:11112"
hl7 = "{host.address}:2575"
web = "https://{host.address}:8042/dicom-web"
s3 = "http://{host.address}:9000"
grpc = {endpoints}
health_command = {health_command}
"""


class Workload:
    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory
        self.process = None

    def prepare(self):
        cluster = self.cluster
        gateways = cluster.select("gateway")
        peer = f"WORKLOAD --source-addresses {cluster.network.client_address} --hl7-application WORKLOAD"
        cluster.cli(f"gateway peer add {peer} --allow store,commit,query,retrieve,reject,update,merge")
        as_application = cluster.enroll_client("application/workload")
        # The SDK only reads the certificate files, which this command keeps current.
        watcher = [*EXIT_WITH_PARENT, *cluster.command(f"status --watch --interval 1m {as_application}")]
        subprocess.Popen(watcher, env=cluster.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        cluster.cli("access grant gateway/workload reader writer")
        cluster.cli("access grant web/token reader")
        for subject in ["ae/WORKLOAD", "gateway/workload", "web/token"]:
            cluster.cli(f"access limit {subject} --warn 0")
        cluster.cli(f"access grant gateway/{gateways[0].name} curator --unattended")
        [key] = cluster.cli("access key create workload --bucket workload")
        session = boto3.Session(key["access_key_id"], key["secret_access_key"], region_name="us-east-1")
        options = {"endpoint_url": f"http://{gateways[0].address}:9000", "config": Config(proxies={})}
        session.client("s3", **options).create_bucket(Bucket="workload")
        self.key = key
        self.write_config()

    def write_config(self):
        cluster = self.cluster
        text = CONFIG.format(key=self.key, pki=cluster.directory / "application-workload/pki", web_pki=cluster.directory / WEB_PKI)
        for host in cluster.select("gateway"):
            health_command = json.dumps(cluster.command("health", host.site))
            text += SITE_CONFIG.format(host=host, endpoints=cluster.endpoints(host.site), health_command=health_command)
        (self.directory / "workload.toml").write_text(text)
        (self.directory / "web-authorization").write_text(f"Bearer {cluster.web_token_file.read_text()}")

    def start(self, *options):
        self.process = subprocess.Popen(self._command("run", "--no-verify", *options), env=self.cluster.environment)
        ledger = self.directory / "ledger.jsonl"

        def has_started():
            if self.process.poll() is not None:
                raise Failure("the workload did not start")
            return ledger.exists() and '"type":"run"' in ledger.read_text()

        wait_until("the workload", has_started)

    def stop(self):
        self.process.terminate()
        if self.process.wait() != 0:
            raise Failure(f"the workload exited with status {self.process.returncode}")

    @contextlib.contextmanager
    def mark(self, text, *options):
        run("", *self._command("mark", text, *options), env=self.cluster.environment)
        yield
        run("", *self._command("mark", text, "--end"), env=self.cluster.environment)

    def verify(self, label, sites):
        """Returns whether the data is intact. The findings appear in the report."""
        command = self._command("verify", "--json", "--label", label, *(f"--site={site}" for site in sites))
        output = subprocess.run(command, env=self.cluster.environment, stdout=subprocess.PIPE).stdout
        if not output:
            raise Failure("the verification could not run")
        return not json.loads(output)["findings"]

    def report(self):
        """Prints the report, and returns its exit status."""
        return subprocess.call(self._command("report"))

    def _command(self, name, *arguments):
        return [*EXIT_WITH_PARENT, self.cluster.binaries / "pacsvault-workload", name, self.directory, *arguments]
