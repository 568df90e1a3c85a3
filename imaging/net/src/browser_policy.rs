//! Prevents browsers from running stored content as a web page.
//!
//! A client chooses the content of the objects that it stores and, with S3, their media type. A
//! script in such an object would run on the gateway's host. Browsers share cookies between the
//! ports of a host, so even a script from the S3 endpoint could set the session cookie of the web
//! application.

use axum::{
    http::{HeaderValue, header},
    response::Response,
};

/// Gives a document an origin of its own, and forbids scripts, forms and all further requests. The
/// HTML standard would otherwise let the sandbox block the download of the response itself.
const SANDBOX_POLICY: &str = "sandbox allow-downloads; default-src 'none'";

/// Disables content sniffing, and sandboxes `response` unless it is one of the gateway's own pages,
/// which have their own policy. PDF documents are also exempt: some browsers do not display them in
/// a sandbox, and their scripts have no access to the origin.
pub async fn apply(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let is_pdf = headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|media_type| media_type == "application/pdf");
    if !is_pdf {
        headers
            .entry(header::CONTENT_SECURITY_POLICY)
            .or_insert(HeaderValue::from_static(SANDBOX_POLICY));
    }
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}
