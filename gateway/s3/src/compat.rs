//! Corrects differences between `s3s` and Amazon S3 that affect clients: `${filename}` in POST
//! forms, and the text of some responses.

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use http::{StatusCode, header};
use s3s::{S3Result, s3_error};

/// The maximum size of the form fields that precede the file. Amazon S3 accepts 20 KB.
const FIELDS_BYTES_MAX: usize = 64 << 10;
/// How much of a form `s3s` may buffer while it looks for the file. It allows for the fields and
/// for the start of the file that arrives in the same chunks.
pub const FORM_BUFFER_BYTES_MAX: usize = 8 * FIELDS_BYTES_MAX;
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
/// line and the file name, or `None` if `form` does not contain the line.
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
///
/// This runs before the request is authenticated or charged for memory, so the fields are limited
/// to [`FIELDS_BYTES_MAX`] both before and after the replacement.
pub async fn with_file_name(request: Request) -> S3Result<Request> {
    let (mut head, body) = request.into_parts();
    // `s3s` would derive the size of the file from this header, but the replacement changes the length.
    head.headers.remove(header::CONTENT_LENGTH);
    let mut chunks = coalesce(body);
    let first = chunks
        .try_next()
        .await
        .map_err(|_| s3_error!(IncompleteBody))?
        .unwrap_or_default();
    let start = match find_file_field(&first[..first.len().min(FIELDS_BYTES_MAX)]) {
        Some((end, name)) => [
            replace_placeholders(&first[..end], &name)?.as_bytes(),
            &first[end..],
        ]
        .concat()
        .into(),
        None if first.len() >= FIELDS_BYTES_MAX => {
            return Err(s3_error!(MaxPostPreDataLengthExceededError));
        }
        None => first,
    };
    Ok(Request::from_parts(
        head,
        Body::from_stream(stream::iter([Ok(start)]).chain(chunks)),
    ))
}

fn replace_placeholders(fields: &[u8], file_name: &str) -> S3Result<String> {
    if file_name.len() > FILE_NAME_BYTES_MAX {
        return Err(s3_error!(KeyTooLongError));
    }
    let fields = std::str::from_utf8(fields).map_err(|_| s3_error!(MalformedPOSTRequest))?;
    let added_bytes = fields.matches(FILE_NAME_PLACEHOLDER).count() * file_name.len();
    if fields.len() + added_bytes > FIELDS_BYTES_MAX {
        return Err(s3_error!(MaxPostPreDataLengthExceededError));
    }
    Ok(fields.replace(FILE_NAME_PLACEHOLDER, file_name))
}

/// Returns the content of `body` in chunks of at least [`FIELDS_BYTES_MAX`], except for the last.
///
/// `s3s` parses a form again from its beginning for each chunk, until it finds the file. A client
/// that sends one byte at a time could otherwise occupy the threads that serve all requests.
fn coalesce(body: Body) -> BoxStream<'static, Result<Bytes, axum::Error>> {
    let chunks = stream::try_unfold(body.into_data_stream().fuse(), |mut rest| async move {
        let mut buffer = Vec::new();
        while buffer.len() < FIELDS_BYTES_MAX
            && let Some(chunk) = rest.try_next().await?
        {
            buffer.extend_from_slice(&chunk);
        }
        // `s3s` keeps the chunks of the file, and they are charged by their length.
        buffer.shrink_to_fit();
        Ok((!buffer.is_empty()).then(|| (Bytes::from(buffer), rest)))
    });
    chunks.fuse().boxed()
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
    // a wrong key and a wrong bucket, and signs a form for the region `US`.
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::executor::block_on;
    use s3s::S3ErrorCode;

    use super::*;

    fn form(key: &str, file_name: &str, content: &str) -> String {
        format!(
            "--B\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\n{key}\r\n--B\r\n\
             Content-Disposition: form-data; name=\"file\"; filename=\"{file_name}\"\r\n\r\n\
             {content}\r\n--B--\r\n"
        )
    }

    #[test]
    fn file_name_cannot_inflate_a_form() {
        let key = FILE_NAME_PLACEHOLDER.repeat(5_000);
        let body = form(&key, &"a".repeat(FILE_NAME_BYTES_MAX), "");
        let error = block_on(with_file_name(Request::new(body.into())))
            .expect_err("the fields would grow to 5 MB");
        assert_eq!(
            *error.code(),
            S3ErrorCode::MaxPostPreDataLengthExceededError
        );
    }

    #[test]
    fn form_that_arrives_byte_by_byte_is_parsed_in_large_chunks() {
        let content = "\n".repeat(2 * FIELDS_BYTES_MAX);
        let bytes = form(FILE_NAME_PLACEHOLDER, "a.txt", &content).into_bytes();
        let bytes = stream::iter(bytes).map(|byte| Ok::<_, Infallible>(vec![byte]));
        let request = block_on(with_file_name(Request::new(Body::from_stream(bytes))))
            .expect("the form is valid");
        let chunks: Vec<Bytes> = block_on(request.into_body().into_data_stream().try_collect())
            .expect("the body is complete");
        assert_eq!(chunks.len(), 3);
        assert_eq!(chunks.concat(), form("a.txt", "a.txt", &content).as_bytes());
    }
}
