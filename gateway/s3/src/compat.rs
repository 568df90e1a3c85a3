//! Corrects differences between `s3s` and Amazon S3 that affect clients: `${filename}` in POST forms, and the text
//! of some responses.

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::{StatusCode, header};
use s3s::{S3Result, s3_error};

/// Most bytes of a form before its file. S3 takes 20 KB.
const FIELDS_BYTES_MAX: usize = 64 << 10;
/// Longest name of that file: that of a key.
const NAME_BYTES_MAX: usize = 1 << 10;
const FILE_NAME: &str = "${filename}";
/// For errors that come without words. Clients would print "Unknown".
const MESSAGES: [(&str, &str); 7] = [
    (
        "SignatureDoesNotMatch",
        "the request signature does not match; check the secret access key, and check that no proxy rewrites the host \
         or path",
    ),
    ("RequestTimeTooSkewed", "the request time differs from the gateway's clock by more than 15 minutes"),
    ("NoSuchBucket", "the specified bucket does not exist in the tenant of this access key"),
    ("NoSuchKey", "the specified key does not exist"),
    ("NoSuchVersion", "the specified version does not exist"),
    ("NoSuchUpload", "the specified multipart upload does not exist; it may have been completed or aborted"),
    ("PreconditionFailed", "at least one of the specified preconditions was not met"),
];

/// Where the line of a form's file ends, and the name in it. `None` while that has not come.
fn file_in(form: &[u8]) -> Option<(usize, String)> {
    let mut end = 0;
    form.split_inclusive(|byte| *byte == b'\n').find_map(|line| {
        end += line.len();
        let line = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
        let (_, more) = line.split_once(':').filter(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))?;
        let value = |name: &str| more.split_once(&format!(" {name}=\""))?.1.split('"').next();
        value("name").filter(|name| name.eq_ignore_ascii_case("file"))?;
        // Some browsers send the whole path.
        Some((end, value("filename").unwrap_or_default().rsplit(['/', '\\']).next()?.to_owned()))
    })
}

/// The same form with the name of its file in place of `${filename}`. Else all uploads by one policy would overwrite one key.
pub async fn with_file_name(request: Request) -> S3Result<Request> {
    let (head, body) = request.into_parts();
    let (mut rest, mut read) = (body.into_data_stream(), Vec::new());
    while let Some(piece) = rest.try_next().await.map_err(|_| s3_error!(IncompleteBody))? {
        read.extend_from_slice(&piece);
        // Only a new line can change the answer.
        let file = piece.contains(&b'\n').then(|| file_in(&read[..read.len().min(FIELDS_BYTES_MAX)])).flatten();
        match file {
            Some((end, name)) if name.len() <= NAME_BYTES_MAX => {
                let fields = std::str::from_utf8(&read[..end]).map_err(|_| s3_error!(MalformedPOSTRequest))?;
                read = [fields.replace(FILE_NAME, &name).as_bytes(), &read[end..]].concat();
                break;
            }
            Some(_) => return Err(s3_error!(KeyTooLongError)),
            None if read.len() > FIELDS_BYTES_MAX => return Err(s3_error!(MaxPostPreDataLengthExceededError)),
            None => {}
        }
    }
    Ok(Request::from_parts(head, Body::from_stream(stream::iter([Ok(Bytes::from(read))]).chain(rest))))
}

/// The same answer as S3 words it: an error names its request, a form against its policy is denied, a wrong region is told the right one, and the ETag among attributes has
/// no quotes.
pub async fn reworded(response: Response, operation: &str, request_id: &str, region: &str) -> Response {
    let is_error = response.status().is_client_error() || response.status().is_server_error();
    if !is_error && operation != "GetObjectAttributes" {
        return response;
    }
    let (mut head, body) = response.into_parts();
    // Both kinds are XML that is in memory already.
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let mut text = String::from_utf8_lossy(&body)
        .replace("</Error>", &format!("<RequestId>{request_id}</RequestId></Error>"))
        .replace("<ETag>\"", "<ETag>")
        .replace("\"</ETag>", "</ETag>");
    // `s3s` raises these errors before it calls the gateway, returns them only as XML, and uses their codes for other
    // causes too, so only the message identifies them. `tests/tests/tools/s3_door.py` fails if one of the messages
    // changes: it posts forms with a wrong key and a wrong bucket, and signs a request for the region `US`.
    if ["<Message>Policy condition ", "<Message>Bucket in form field "].iter().any(|start| text.contains(start)) {
        (head.status, text) = (StatusCode::FORBIDDEN, text.replacen("InvalidPolicyDocument", "AccessDenied", 1));
    }
    if text.contains("<Message>invalid credential region") {
        let told = format!(
            "a region can contain only lowercase letters, digits and hyphens; use \
             {region}</Message><Region>{region}</Region>"
        );
        text = text.replacen("InvalidRequest", "AuthorizationHeaderMalformed", 1).replacen(
            "</Message>",
            &format!("; {told}"),
            1,
        );
    }
    if let Some((_, message)) = MESSAGES.iter().find(|(code, _)| text.contains(&format!("<Code>{code}</Code>")))
        && !text.contains("<Message>")
    {
        text = text.replacen("</Code>", &format!("</Code><Message>{message}</Message>"), 1);
    }
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, text.into())
}
