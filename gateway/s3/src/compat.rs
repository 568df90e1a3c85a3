//! Corrects differences between `s3s` and Amazon S3 that affect clients: `${filename}` in POST
//! forms, and the text of some responses.

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::{StatusCode, header};
use s3s::{S3Result, s3_error};

/// The maximum size of the form fields that precede the file. Amazon S3 accepts 20 KB.
const FIELDS_BYTES_MAX: usize = 64 << 10;
/// The maximum length of the file name, which equals that of an object key.
const FILE_NAME_BYTES_MAX: usize = 1 << 10;
const FILE_NAME_PLACEHOLDER: &str = "${filename}";
/// The default messages of common error codes. Clients print "Unknown" for an error that has no
/// message.
const DEFAULT_MESSAGES: [(&str, &str); 7] = [
    (
        "SignatureDoesNotMatch",
        "the request signature does not match; check the secret access key, and check that no \
         proxy rewrites the host or path",
    ),
    (
        "RequestTimeTooSkewed",
        "the request time differs from the gateway's clock by more than 15 minutes",
    ),
    (
        "NoSuchBucket",
        "the specified bucket does not exist in the tenant of this access key",
    ),
    ("NoSuchKey", "the specified key does not exist"),
    ("NoSuchVersion", "the specified version does not exist"),
    (
        "NoSuchUpload",
        "the specified multipart upload does not exist; it may have been completed or aborted",
    ),
    (
        "PreconditionFailed",
        "at least one of the specified preconditions was not met",
    ),
];

/// Finds the `Content-Disposition` line of the `file` field. Returns the offset of the end of that
/// line and the file name, or `None` if `form` does not contain the line yet.
fn find_file_field(form: &[u8]) -> Option<(usize, String)> {
    let mut end = 0;
    form.split_inclusive(|byte| *byte == b'\n')
        .find_map(|line| {
            end += line.len();
            let line = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
            let (_, parameters) = line
                .split_once(':')
                .filter(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))?;
            let value = |name: &str| {
                parameters
                    .split_once(&format!(" {name}=\""))?
                    .1
                    .split('"')
                    .next()
            };
            value("name").filter(|name| name.eq_ignore_ascii_case("file"))?;
            // Some browsers send the full path.
            Some((
                end,
                value("filename")
                    .unwrap_or_default()
                    .rsplit(['/', '\\'])
                    .next()?
                    .to_owned(),
            ))
        })
}

/// Replaces `${filename}` in the fields of a POST form with the name of the uploaded file.
/// Otherwise, all uploads under one POST policy would overwrite the same key.
pub async fn with_file_name(request: Request) -> S3Result<Request> {
    let (head, body) = request.into_parts();
    let mut rest = body.into_data_stream();
    let mut buffer = Vec::new();
    while let Some(chunk) = rest
        .try_next()
        .await
        .map_err(|_| s3_error!(IncompleteBody))?
    {
        buffer.extend_from_slice(&chunk);
        // The result can change only when another line is complete.
        let file = chunk
            .contains(&b'\n')
            .then(|| find_file_field(&buffer[..buffer.len().min(FIELDS_BYTES_MAX)]))
            .flatten();
        match file {
            Some((end, name)) if name.len() <= FILE_NAME_BYTES_MAX => {
                let fields = std::str::from_utf8(&buffer[..end])
                    .map_err(|_| s3_error!(MalformedPOSTRequest))?;
                buffer = [
                    fields.replace(FILE_NAME_PLACEHOLDER, &name).as_bytes(),
                    &buffer[end..],
                ]
                .concat();
                break;
            }
            Some(_) => return Err(s3_error!(KeyTooLongError)),
            None if buffer.len() > FIELDS_BYTES_MAX => {
                return Err(s3_error!(MaxPostPreDataLengthExceededError));
            }
            None => {}
        }
    }
    Ok(Request::from_parts(
        head,
        Body::from_stream(stream::iter([Ok(Bytes::from(buffer))]).chain(rest)),
    ))
}

/// Rewrites a response to match Amazon S3:
///
/// - An error includes the request ID, and common errors get a default message.
/// - A form that violates its POST policy fails with `AccessDenied`.
/// - The error for an invalid region names the correct region.
/// - The ETag in a GetObjectAttributes response has no quotes.
pub async fn rewrite_response(
    response: Response,
    operation: &str,
    request_id: &str,
    region: &str,
) -> Response {
    let is_error = response.status().is_client_error() || response.status().is_server_error();
    if !is_error && operation != "GetObjectAttributes" {
        return response;
    }
    let (mut head, body) = response.into_parts();
    // Both kinds of response are XML documents that are already in memory.
    let body = axum::body::to_bytes(body, usize::MAX)
        .await
        .unwrap_or_default();
    let mut text = String::from_utf8_lossy(&body)
        .replace(
            "</Error>",
            &format!("<RequestId>{request_id}</RequestId></Error>"),
        )
        .replace("<ETag>\"", "<ETag>")
        .replace("\"</ETag>", "</ETag>");
    // `s3s` raises these errors before it calls the gateway, returns them only as XML, and uses
    // their codes for other causes too, so only the message identifies them.
    // `tests/tests/tools/s3_scenarios.py` fails if one of the messages changes: it posts forms with
    // a wrong key and a wrong bucket, and signs a request for the region `US`.
    if [
        "<Message>Policy condition ",
        "<Message>Bucket in form field ",
    ]
    .iter()
    .any(|start| text.contains(start))
    {
        head.status = StatusCode::FORBIDDEN;
        text = text.replacen("InvalidPolicyDocument", "AccessDenied", 1);
    }
    if text.contains("<Message>invalid credential region") {
        let hint = format!(
            "a region can contain only lowercase letters, digits and hyphens; use \
             {region}</Message><Region>{region}</Region>"
        );
        text = text
            .replacen("InvalidRequest", "AuthorizationHeaderMalformed", 1)
            .replacen("</Message>", &format!("; {hint}"), 1);
    }
    if let Some((_, message)) = DEFAULT_MESSAGES
        .iter()
        .find(|(code, _)| text.contains(&format!("<Code>{code}</Code>")))
        && !text.contains("<Message>")
    {
        text = text.replacen(
            "</Code>",
            &format!("</Code><Message>{message}</Message>"),
            1,
        );
    }
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, text.into())
}
