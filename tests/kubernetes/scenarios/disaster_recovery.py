"""The procedures in docs/operations/kubernetes/backup.md."""

import dataclasses
import subprocess
import sys
import time
from contextlib import contextmanager

from harness import WORKSTATION_ADDRESS, Topology, scenario, wait_until
from harness.installation import install_with_values, wait_for_health
from harness.rig import REPOSITORY

ORIGINAL_MACHINES = ["a1", "b1", "c1"]
REPLACEMENT_MACHINES = ["a2", "b2", "c2"]
SCHEDULED_AT = "batch.kubernetes.io/cronjob-scheduled-timestamp"


def install(env):
    """Installs three sites with one node each."""
    install_with_values(env, env.block("three-hosts-values"))


THREE_HOSTS = Topology(name="three-hosts", clusters={"rig": ORIGINAL_MACHINES}, install=install)


@scenario(THREE_HOSTS, max_interruption_s=None)
def disaster_recovery(env):
    """Backs up with the CronJob, destroys the Kubernetes cluster, and recovers into a new one."""
    with append_only_s3() as port:
        env.replacements["https://s3.example.org"] = f"http://{WORKSTATION_ADDRESS}:{port}"
        env.shell("export AWS_ACCESS_KEY_ID=backup AWS_SECRET_ACCESS_KEY=example")
        env.run_block("chart-variable")
        env.run_block("backup-password")
        env.run_block("backup-secret")
        env.run_block("backup-enable", {"443": port})
        env.run_block("backup-init")
        env.run_block("backup-first")
        for job in ["first-backup", "first-backup-verify", "first-restore-test"]:
            env.kubectl("wait", "--for=condition=Complete", f"job/{job}")
        env.run_block("save-values")
        env.note(f"longest interruption during the backups: {env.traffic.longest_interruption_s():.1f} s")

        # A recovery loses the images that arrive after the last backup, so the modality must stop before it.
        with env.traffic.paused():
            env.run_block("backup-enable", {"443": port, "*/15 * * * *": "* * * * *"})
            wait_until("a scheduled backup has succeeded", lambda: has_scheduled_backup(env))
            replace_kubernetes_cluster(env)
            recover(env)

        env.run_block("recovery-backup")
        env.kubectl("wait", "--for=condition=Complete", "job/full-backup", "--timeout=5m")
        wait_for_health(env)


@contextmanager
def append_only_s3():
    """Runs an S3 service on the workstation, and yields its port."""
    command = [sys.executable, REPOSITORY / "tests/tests/tools/append_only_s3.py", WORKSTATION_ADDRESS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        yield int(server.stdout.readline())


def has_scheduled_backup(env):
    for job in env.get("jobs")["items"]:
        is_scheduled = SCHEDULED_AT in job["metadata"].get("annotations", {})
        cron_job = job["metadata"]["name"].rpartition("-")[0]
        if is_scheduled and cron_job == "pacsvault-backup" and job["status"].get("succeeded"):
            return True
    return False


def replace_kubernetes_cluster(env):
    # A later run must not try to reuse the original installation.
    (env.work_dir / ".topology").unlink()
    env.rig("off", "cluster-rig", *ORIGINAL_MACHINES)
    env.rig("up", "-c", "recovery", *REPLACEMENT_MACHINES)
    env.kubectl("config", "use-context", "recovery")
    env.topology = dataclasses.replace(env.topology, clusters={"recovery": REPLACEMENT_MACHINES})


def recover(env):
    started_at = time.monotonic()
    env.run_block("recovery-keys")
    env.run_block("backup-secret")
    env.run_block("recovery-install")
    env.run_block("recovery-plan")
    assert "now accepting client requests" in env.run_block("recovery-run").stdout
    env.run_block("recovery-verify")
    env.run_block("recovery-resume")
    env.note(f"the recovery procedure took {time.monotonic() - started_at:.0f} s")
