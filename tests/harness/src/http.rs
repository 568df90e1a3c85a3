//! Reads health probes and metrics from the operations port of a node or gateway.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::Context;

const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends a GET request to the operations port at `address`, and returns the status code and the
/// body of the response.
pub fn http_get(address: &str, path: &str) -> anyhow::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nhost: ops\r\nconnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("the HTTP response is incomplete")?;
    let status = head
        .split(' ')
        .nth(1)
        .context("the HTTP response has no status code")?;
    Ok((status.parse()?, body.to_owned()))
}
