//! Tests forwarding and quarantine with real nodes. The instances are queued through the library
//! while the cluster is connected, so that each test decides when they are forwarded.

use std::fs;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use pacsvault_client::{Client, Config, v1};
use pacsvault_coordinator::{
    PutHeader,
    queue::{Delivery, Destination, QueueClient, Reach, Stored, forward},
};
use pacsvault_dicom::tags;
use pacsvault_harness::output;
use pacsvault_model::{
    catalog::command::{Attribute, Command},
    ids::{VersionNumber, WriteId},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{ErrorCode, RequestError},
    trace_context::{Actor, TraceContext},
};
use pacsvault_testkit::{
    Operator, TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, health::wait_for_check,
    operator::operator_proposal,
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const KEY: &str = "main/1.1/1.1.1/1.1.1.1";

/// A client in site `a`, which has two nodes.
struct Site<'a> {
    cluster: &'a TestCluster,
    client: Client,
    queue: QueueClient,
}

/// Reports success without storing anything.
struct FaultyDestination;

impl Destination for FaultyDestination {
    fn store(&self, _: Delivery) -> BoxFuture<'_, Result<Stored, RequestError>> {
        Box::pin(std::future::ready(Ok(Stored {
            pending_key: None,
            version: VersionNumber(1),
            is_equivalent: false,
        })))
    }
}

impl Site<'_> {
    fn enqueue(&self, key: &str, content: &[u8]) -> anyhow::Result<WriteId> {
        let context = TraceContext::default().with_actor(Some(Actor {
            client: "ae/CT1".to_owned(),
            ..Actor::default()
        }));
        self.cluster.runtime.block_on(context.attach(async {
            let mut upload = self
                .queue
                .begin(header(key)?, v1::QueueSender::default())
                .await?;
            upload.write(Bytes::copy_from_slice(content)).await?;
            Ok(upload.finish().await?)
        }))
    }

    fn store(&self, key: &str, content: &'static str) -> anyhow::Result<()> {
        let put = self.client.coordinator().put(header(key)?, content.into());
        self.cluster.runtime.block_on(put)?;
        self.cluster.wait_until_converged(WAIT_TIMEOUT).map(drop)
    }

    fn forward_to(&self, destination: &dyn Destination) -> Result<usize, RequestError> {
        let pass = forward(
            &self.queue,
            &self.client.config().tenant,
            Reach::Site,
            destination,
        );
        self.cluster.runtime.block_on(pass)
    }

    fn forward(&self) -> Result<usize, RequestError> {
        self.forward_to(self.client.coordinator())
    }

    fn admin(&self, arguments: &str) -> anyhow::Result<String> {
        let mut command = self.cluster.processes.admin();
        command.current_dir(&self.cluster.processes.dir);
        output(command.args(arguments.split(' ')))
    }

    fn expect_failure(&self, arguments: &str, text: &str) -> anyhow::Result<()> {
        let error = self
            .admin(arguments)
            .err()
            .context("the command succeeded")?;
        ensure_contains(&format!("{error:#}"), &[text])
    }

    fn expect_quarantine(&self, code: ErrorCode) -> anyhow::Result<()> {
        ensure!(self.forward()? == 0, "the instance was stored");
        ensure_contains(
            &self.admin("gateway queue list")?,
            &["quarantined", code.as_str()],
        )
    }
}

fn header(key: &str) -> anyhow::Result<PutHeader> {
    let mut header = PutHeader::new(key.parse()?, "application/dicom");
    header.attributes.push(Attribute {
        tag: tags::PATIENT_ID,
        value: "4711".to_owned(),
    });
    Ok(header)
}

fn with_site(test: impl FnOnce(&Site<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let config = Config {
            site: Some("a".parse()?),
            ..cluster.gateway_client_config()?
        };
        let client = cluster
            .runtime
            .block_on(async { Client::connect(config) })?;
        test(&Site {
            cluster,
            queue: QueueClient::new(client.coordinator()),
            client,
        })
    })
}

/// The cases share a cluster, and each uses its own study. The first two require an empty queue.
/// The third leaves a quarantined entry, and the last leaves a pending one.
#[test]
fn entries_are_forwarded_only_when_it_is_safe() -> anyhow::Result<()> {
    with_site(|site| {
        entry_is_forwarded_from_the_intact_parts_of_its_copies(site)
            .context("entry_is_forwarded_from_the_intact_parts_of_its_copies")?;
        discard_is_audited(site).context("discard_is_audited")?;
        entry_does_not_restore_a_deleted_instance(site)
            .context("entry_does_not_restore_a_deleted_instance")?;
        entry_is_kept_unless_the_catalog_has_its_content(site)
            .context("entry_is_kept_unless_the_catalog_has_its_content")
    })
}

fn entry_is_forwarded_from_the_intact_parts_of_its_copies(site: &Site<'_>) -> anyhow::Result<()> {
    let runtime = &site.cluster.runtime;
    let content: Vec<u8> = (0..251).cycle().take(5 << 19).collect();
    let id = site.enqueue(KEY, &content)?;
    wait_for_check(site.cluster, "forward-queue", "warning")?;
    let dir = &site.cluster.processes.dir;
    fs::remove_file(dir.join(format!("a1/data/queue/{id}.0.main")))?;
    fs::write(dir.join(format!("a2/data/queue/{id}.1.main")), "corrupt")?;
    let instance = runtime.block_on(site.queue.find(&KEY.parse()?))?;
    let instance = instance.context("the instance is not listed")?;
    let mut reader = site.queue.read(&instance, 7, None);
    let mut pieces = Vec::from_iter(runtime.block_on(reader.try_next())?);

    ensure!(site.forward()? == 1);
    ensure!(site.admin("gateway queue list --json")?.trim().is_empty());
    // The read that began in the queue continues from the stored version.
    pieces.extend(runtime.block_on(reader.try_collect::<Vec<Bytes>>())?);
    ensure!(pieces.concat() == content[7..], "the content has changed");
    let stored = runtime.block_on(site.client.lookup(&instance.key, None))?;
    ensure!(stored.origin.on_behalf_of == "ae/CT1");
    wait_for_check(site.cluster, "forward-queue", "ok").map(drop)
}

fn discard_is_audited(site: &Site<'_>) -> anyhow::Result<()> {
    let key = "main/1.2/1.2.1/1.2.1.1";
    let id = site.enqueue(key, b"queued")?;
    site.store(key, "newer")?;
    site.expect_quarantine(ErrorCode::ChangedWhileQueued)?;
    site.admin(&format!("gateway queue discard {id} --yes"))?;
    ensure!(site.admin("gateway queue list --json")?.trim().is_empty());
    let records = site.admin("security audit show --action queue-discard --json")?;
    ensure_contains(&records, &[id.to_string().as_str()])
}

fn entry_does_not_restore_a_deleted_instance(site: &Site<'_>) -> anyhow::Result<()> {
    let key = "main/1.3/1.3.1/1.3.1.1";
    site.enqueue(key, b"same")?;
    site.store(key, "same")?;
    site.admin(&format!("object delete {key} --yes"))?;
    site.expect_quarantine(ErrorCode::ChangedWhileQueued)
}

fn entry_is_kept_unless_the_catalog_has_its_content(site: &Site<'_>) -> anyhow::Result<()> {
    let key = "main/1.4/1.4.1/1.4.1.1";
    site.store(key, "other")?;
    let id = site.enqueue(key, b"queued")?;
    let result = site.forward_to(&FaultyDestination);
    ensure!(result.is_err_and(|error| error.code == ErrorCode::Conflict));
    site.expect_failure(
        &format!("gateway queue discard {id} --yes"),
        "PV-QUEUE-PENDING",
    )
}

#[test]
fn conflicting_entry_waits_for_a_curator() -> anyhow::Result<()> {
    with_site(|site| {
        let id = site.enqueue(KEY, b"queued")?;
        site.store(KEY, "newer")?;
        site.expect_quarantine(ErrorCode::ChangedWhileQueued)?;
        site.admin(&format!("gateway queue export {id} review.dcm"))?;
        ensure!(fs::read(site.cluster.processes.dir.join("review.dcm"))? == b"queued");
        let node = site.cluster.member_id("a1")?;
        let removal = operator_proposal(&Command::ForceRemoveNode { node });
        let (_, leader) = site.cluster.leader()?;
        let result = site.cluster.call_node(&leader, removal, WAIT_TIMEOUT);
        ensure!(result.is_err_and(|error| {
            error.code == ErrorCode::Rejected && error.message.contains("quarantined instances")
        }));

        site.admin("retention hold place case-17 1.1 --reason review")?;
        site.admin(&format!("gateway queue retry {id}"))?;
        site.expect_quarantine(ErrorCode::ReplacementDenied)?;
        site.expect_failure(
            &format!("gateway queue discard {id} --yes"),
            "PV-LEGAL-HOLD",
        )
    })
}

#[test]
fn new_study_of_an_erased_patient_is_quarantined() -> anyhow::Result<()> {
    with_site(|site| {
        site.store(KEY, "prior")?;
        // This command waits until the study has been indexed under its patient.
        site.admin("patient erase --patient 4711")?;
        site.cluster.wait_until_converged(WAIT_TIMEOUT)?;
        let id = site.enqueue("main/1.2/1.2.1/1.2.1.1", b"new")?;
        site.admin("patient erase --patient 4711 --yes")?;
        site.cluster.wait_until_converged(WAIT_TIMEOUT)?;
        let listing = site.queue.list(&site.client.config().tenant, None);
        ensure!(site.cluster.runtime.block_on(listing)?.is_empty());
        site.expect_quarantine(ErrorCode::ErasedWhileQueued)?;
        let mut status = site.cluster.processes.admin();
        let status = status
            .args(["patient", "erasure-status", "1.1", "--json"])
            .output()?;
        ensure_contains(&String::from_utf8(status.stdout)?, &["queued instances"])?;

        site.admin(&format!("gateway queue retry {id}"))?;
        site.expect_quarantine(ErrorCode::ErasedWhileQueued)?;
        site.admin(&format!("gateway queue retry {id} --override-erasure"))?;
        ensure!(site.forward()? == 1);
        Ok(())
    })
}
