//! Tests the client against archives that misbehave. The migration tests use real archives.

use std::{future::pending, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use pacsvault_dicom::{
    Encoding,
    dataset::DataSet,
    pdu::{Event, PduReader},
    tags,
};
use pacsvault_dimse::{
    association::{Association, DimseRequest, ReadTimeouts, Service},
    command::status,
};
use pacsvault_ports::file_stream::FileStream;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use crate::{dimse::receiver::negotiate, *};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Rejects the first instance without reading it, and records the others.
#[derive(Default)]
struct Recorder(Mutex<Vec<Option<Vec<u8>>>>);

impl InstanceSink for Recorder {
    fn receive(&self, instance: IncomingInstance) -> BoxFuture<'_, Result<(), SinkError>> {
        Box::pin(async move {
            if self.0.lock().is_empty() {
                self.0.lock().push(None);
                return Err(SinkError::Rejected);
            }
            let chunks: io::Result<Vec<Bytes>> = instance.file.try_collect().await;
            self.0
                .lock()
                .push(chunks.ok().map(|chunks| chunks.concat()));
            Ok(())
        })
    }
}

/// Responds to every request with some matches and a final status. It claims to have sent one
/// instance, but never sends any.
struct Script {
    match_count: u64,
    final_status: u16,
}

impl Service for Script {
    fn serve(self: Arc<Self>, mut request: DimseRequest) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            request.data = None;
            for number in 0..self.match_count {
                if request.is_cancelled() {
                    break;
                }
                let mut row = DataSet::default();
                row.push_text(tags::STUDY_INSTANCE_UID, &number.to_string(), "");
                let response = request.command.response(status::PENDING);
                request.respond_with_data(&response, &row).await?;
            }
            let response = request
                .command
                .response(self.final_status)
                .with_u16(tags::NUMBER_OF_COMPLETED_SUBOPERATIONS, 1);
            request.respond(&response).await
        })
    }
}

/// Starts an archive that accepts only one association.
async fn dimse_archive(
    match_count: u64,
    final_status: u16,
    timeout: Duration,
) -> anyhow::Result<RemoteArchive> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        let (reader, mut writer) = listener.accept().await?.0.into_split();
        drop(listener);
        let mut reader = PduReader::new(reader);
        let Event::Requested(request) = reader.next().await? else {
            panic!("expected an association request");
        };
        let (acceptance, contexts) = negotiate(&request);
        writer.write_all(&acceptance.encode()).await?;
        let association =
            Association::new(String::new(), String::new(), contexts, Box::new(writer), 0);
        let script = Arc::new(Script {
            match_count,
            final_status,
        });
        let timeouts = ReadTimeouts {
            idle: TIMEOUT,
            within_message: TIMEOUT,
        };
        association
            .run(reader, script, 1, timeouts, pending())
            .await
    });
    Ok(RemoteArchive::dimse(DimseSettings {
        address,
        called_ae_title: "OLD".to_owned(),
        calling_ae_title: "NEW".to_owned(),
        tls: TlsOptions::default(),
        timeout,
    })?)
}

fn web_settings(base_url: &str) -> WebSettings {
    WebSettings {
        base_url: base_url.to_owned(),
        authorization_file: None,
        tls: TlsOptions::default(),
        timeout: TIMEOUT,
    }
}

/// Starts an archive that sends each of `bodies` once. `head` is the status and any headers.
async fn web_archive(head: &'static str, bodies: Vec<String>) -> anyhow::Result<RemoteArchive> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(async move {
        for body in bodies {
            let mut connection = BufReader::new(listener.accept().await?.0);
            let mut request = vec![connection.read_u8().await?];
            let is_post = request == b"P";
            let end = if is_post { "\r\n0\r\n\r\n" } else { "\r\n\r\n" };
            while !request.ends_with(end.as_bytes()) {
                request.push(connection.read_u8().await?);
            }
            let response = format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n{body}");
            connection.write_all(response.as_bytes()).await?;
        }
        io::Result::Ok(())
    });
    Ok(RemoteArchive::dicomweb(web_settings(&url))?)
}

fn studies() -> Query {
    Query::new(Scope::Studies, 10)
}

fn study(uid: &str) -> Selection {
    Selection {
        study_uid: uid.to_owned(),
        part: Part::Study,
        formats: Vec::new(),
    }
}

fn file() -> FileStream {
    let mut image = DataSet::default();
    image.push_text(tags::SOP_CLASS_UID, "1.1", "");
    image.push_text(tags::SOP_INSTANCE_UID, "1.2", "");
    image.push_text(tags::SERIES_INSTANCE_UID, "1.3", "");
    image.push_bytes(tags::PIXEL_DATA, vec![0_u8; 32 << 10]);
    stream::iter([Ok(Bytes::from(image.write(Encoding::IMPLICIT_LITTLE)))]).boxed()
}

/// Returns a QIDO-RS response with one study for each digit.
fn page(digits: &str) -> String {
    let to_match = |uid| format!(r#"{{"0020000D":{{"Value":["{uid}"]}}}}"#);
    let matches: Vec<String> = digits.chars().map(to_match).collect();
    format!("[{}]", matches.join(","))
}

#[tokio::test]
async fn incomplete_find_is_reported_as_truncated() -> anyhow::Result<()> {
    for (match_count, final_status, is_truncated) in [
        (10, status::SUCCESS, false),
        (10, status::CANCELLED, true),
        (u64::MAX, status::SUCCESS, true),
    ] {
        let archive = dimse_archive(match_count, final_status, TIMEOUT).await?;
        let matches = archive.find(&studies()).await?;
        assert_eq!(matches.rows.len(), 10);
        assert_eq!(matches.is_truncated, is_truncated);
    }
    Ok(())
}

#[tokio::test]
async fn failed_find_is_not_an_empty_result() -> anyhow::Result<()> {
    let archive = dimse_archive(0, status::OUT_OF_RESOURCES, TIMEOUT).await?;
    let result = archive.find(&studies()).await;
    assert!(matches!(result, Err(RemoteError::Status { .. })));
    Ok(())
}

#[tokio::test]
async fn false_count_of_suboperations_is_a_failure() -> anyhow::Result<()> {
    let archive = dimse_archive(0, status::SUCCESS, TIMEOUT).await?;
    let summary = archive
        .retrieve(&study("1"), Arc::new(Recorder::default()))
        .await?;
    assert!(summary.reported_failure.is_some());
    Ok(())
}

#[tokio::test]
async fn association_is_reused() -> anyhow::Result<()> {
    let archive = dimse_archive(0, status::SUCCESS, TIMEOUT).await?;
    archive
        .retrieve(&study("1"), Arc::new(Recorder::default()))
        .await?;
    archive.find(&studies()).await?;
    Ok(())
}

#[tokio::test]
async fn pending_responses_do_not_prevent_a_timeout() -> anyhow::Result<()> {
    let archive = dimse_archive(u64::MAX, status::SUCCESS, Duration::from_millis(100)).await?;
    let result = archive
        .retrieve(&study("1"), Arc::new(Recorder::default()))
        .await;
    assert!(matches!(result, Err(RemoteError::Interrupted { .. })));
    Ok(())
}

#[tokio::test]
async fn invalid_uid_is_never_requested() -> anyhow::Result<()> {
    let archive = dimse_archive(0, status::SUCCESS, TIMEOUT).await?;
    for uid in ["", "*", "1/../.."] {
        let result = archive
            .retrieve(&study(uid), Arc::new(Recorder::default()))
            .await;
        assert!(matches!(result, Err(RemoteError::Protocol { .. })), "{uid}");
    }
    Ok(())
}

#[tokio::test]
async fn failed_read_is_not_attributed_to_the_archive() -> anyhow::Result<()> {
    let dimse = dimse_archive(0, status::SUCCESS, TIMEOUT).await?;
    let web = web_archive("200 OK", vec![String::new()]).await?;
    for archive in [dimse, web] {
        let file = file().chain(stream::iter([Err(io::Error::other("unreadable"))]));
        let result = archive.sender([]).send(file.boxed()).await;
        assert!(matches!(result, Err(RemoteError::Source(_))), "{result:?}");
    }
    Ok(())
}

#[tokio::test]
async fn search_detects_unreliable_paging() -> anyhow::Result<()> {
    const WITH_WARNING: &str = "200 OK\r\nWarning: 299 old: There are 9 additional results";
    for (head, pages, row_count, is_truncated) in [
        ("200 OK", ["12", "3", ""], 3, false),
        ("200 OK", ["12", "12", "12"], 2, false),
        (WITH_WARNING, ["12", "12", "12"], 2, true),
        ("200 OK", ["12", "23", ""], 3, true),
        ("200 OK", ["12", "21", "12"], 2, true),
    ] {
        let archive = web_archive(head, pages.map(page).to_vec()).await?;
        let matches = archive.find(&studies()).await?;
        assert_eq!(matches.rows.len(), row_count, "{pages:?}");
        assert_eq!(matches.is_truncated, is_truncated, "{pages:?}");
    }
    Ok(())
}

#[tokio::test]
async fn only_complete_parts_are_received() -> anyhow::Result<()> {
    let head = "200 OK\r\nContent-Type: multipart/related; boundary=b";
    let rejected = "a".repeat(4 << 20);
    let parts = [rejected.as_str(), "complete", "truncated"]
        .map(|content| format!("--b\r\nA: 1\r\n\r\n{content}\r\n"));
    let archive = web_archive(head, vec![parts.concat()]).await?;
    let sink = Arc::new(Recorder::default());
    let result = archive.retrieve(&study("1"), sink.clone()).await;
    assert!(matches!(result, Err(RemoteError::Interrupted { .. })));
    assert_eq!(*sink.0.lock(), [None, Some(b"complete".to_vec()), None]);
    Ok(())
}

#[tokio::test]
async fn store_requires_a_confirmation() -> anyhow::Result<()> {
    for (body, is_stored) in [
        (r#"{"00081199":{"Value":[{}]},"00081198":{}}"#, true),
        (r#"{"00081198":{"Value":[{}]}}"#, false),
        ("<h1>Sign in</h1>", false),
    ] {
        let archive = web_archive("200 OK", vec![body.to_owned()]).await?;
        let result = archive.sender([]).send(file()).await;
        assert_eq!(result.is_ok(), is_stored, "{result:?}");
    }
    Ok(())
}

#[tokio::test]
async fn redirect_is_not_followed() -> anyhow::Result<()> {
    let archive = web_archive("302 Found\r\nLocation: /other", vec![String::new()]).await?;
    assert!(matches!(
        archive.check().await,
        Err(RemoteError::Status { .. })
    ));
    Ok(())
}

#[tokio::test]
async fn error_omits_the_query() -> anyhow::Result<()> {
    let archive = web_archive("invalid", vec![String::new()]).await?;
    let mut query = studies();
    query.filters.push((tags::PATIENT_ID, "SECRET".to_owned()));
    let error = archive
        .find(&query)
        .await
        .expect_err("the response is invalid");
    assert!(!format!("{error:?}").contains("SECRET"));
    Ok(())
}

#[test]
fn exposed_credentials_are_rejected() {
    for url in ["http://pacs.invalid", "https://user:password@pacs.invalid"] {
        let settings = WebSettings {
            authorization_file: Some("token".into()),
            ..web_settings(url)
        };
        assert!(RemoteArchive::dicomweb(settings).is_err(), "{url}");
    }
}
