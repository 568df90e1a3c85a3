//! The PROXY protocol, versions 1 and 2, with which a TCP proxy passes on the address of its client
//! (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).
//!
//! The header is not authenticated. A listener must require it from its trusted proxies and must
//! not read it from any other address.
//!
//! # Invariants
//!
//! - [`read_header`] consumes exactly the header, so a TLS handshake can follow it.
//! - A header that names a client in a form other than a TCP address is an error. It is never
//!   treated as a connection from the proxy itself.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

use tokio::io::{AsyncRead, AsyncReadExt};

const V1_PREFIX: &[u8] = b"PROXY ";
/// The maximum length of a version 1 header, including its CRLF.
const V1_BYTES_MAX: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The length of the signature, the command, the address family and the length field.
const V2_FIXED_BYTES: usize = 16;
/// The maximum length of the addresses and extensions in a version 2 header.
const V2_PAYLOAD_BYTES_MAX: usize = 4096;
const V2_COMMAND_LOCAL: u8 = 0x20;
const V2_COMMAND_PROXY: u8 = 0x21;
const V2_TCP_OVER_IPV4: u8 = 0x11;
const V2_TCP_OVER_IPV6: u8 = 0x21;

/// The reason why a header is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "the connection from a trusted proxy did not start with a PROXY protocol header; enable \
         the protocol on the proxy, or remove its address from trusted_proxies"
    )]
    Missing,
    #[error("the PROXY protocol header is malformed or too long")]
    Malformed,
    #[error("the PROXY protocol header does not describe a TCP connection over IPv4 or IPv6")]
    Unsupported,
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Reads the header at the start of `stream`, and returns the result of [`parse`]. The caller must
/// limit the time.
///
/// # Errors
///
/// Fails if the stream fails or does not start with a valid header.
pub async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut header = vec![0; V1_PREFIX.len()];
    stream.read_exact(&mut header).await?;
    if header == V1_PREFIX {
        while !header.ends_with(b"\n") && header.len() < V1_BYTES_MAX {
            header.push(stream.read_u8().await?);
        }
    } else if V2_SIGNATURE.starts_with(&header) {
        header.resize(V2_FIXED_BYTES, 0);
        stream.read_exact(&mut header[V1_PREFIX.len()..]).await?;
        let payload_bytes = usize::from(u16::from_be_bytes([header[14], header[15]]));
        if payload_bytes > V2_PAYLOAD_BYTES_MAX {
            return Err(Error::Malformed.into());
        }
        header.resize(V2_FIXED_BYTES + payload_bytes, 0);
        stream.read_exact(&mut header[V2_FIXED_BYTES..]).await?;
    }
    Ok(parse(&header)?)
}

/// Parses one complete header. Returns the address of the client, or `None` if the proxy opened the
/// connection for itself, for example as a health check.
///
/// # Errors
///
/// Returns an [`Error`] if `header` is not exactly one valid header.
pub fn parse(header: &[u8]) -> Result<Option<SocketAddr>, Error> {
    if let Some(line) = header.strip_prefix(V1_PREFIX) {
        parse_v1(line)
    } else if let Some(fields) = header.strip_prefix(V2_SIGNATURE) {
        parse_v2(fields)
    } else {
        Err(Error::Missing)
    }
}

fn parse_v1(line: &[u8]) -> Result<Option<SocketAddr>, Error> {
    let line = line.strip_suffix(b"\r\n").ok_or(Error::Malformed)?;
    let line = std::str::from_utf8(line).map_err(|_| Error::Malformed)?;
    let fields: Vec<&str> = line.split(' ').take(6).collect();
    match fields.as_slice() {
        ["UNKNOWN", ..] => Ok(None),
        ["TCP4", endpoints @ ..] => parse_v1_source::<Ipv4Addr>(endpoints).map(Some),
        ["TCP6", endpoints @ ..] => parse_v1_source::<Ipv6Addr>(endpoints).map(Some),
        _ => Err(Error::Unsupported),
    }
}

fn parse_v1_source<A: FromStr + Into<IpAddr>>(endpoints: &[&str]) -> Result<SocketAddr, Error> {
    let [source, destination, source_port, destination_port] = endpoints else {
        return Err(Error::Malformed);
    };
    let parse_address = |text: &str| text.parse::<A>().map_err(|_| Error::Malformed);
    let parse_port = |text: &str| match text.parse::<u16>() {
        Ok(port) if !text.starts_with('+') => Ok(port),
        _ => Err(Error::Malformed),
    };
    parse_address(destination)?;
    parse_port(destination_port)?;
    Ok(SocketAddr::new(
        parse_address(source)?.into(),
        parse_port(source_port)?,
    ))
}

fn parse_v2(fields: &[u8]) -> Result<Option<SocketAddr>, Error> {
    let [command, family, length_high, length_low, payload @ ..] = fields else {
        return Err(Error::Malformed);
    };
    if payload.len() != usize::from(u16::from_be_bytes([*length_high, *length_low])) {
        return Err(Error::Malformed);
    }
    let source = match (*command, *family) {
        (V2_COMMAND_LOCAL, _) => return Ok(None),
        (V2_COMMAND_PROXY, V2_TCP_OVER_IPV4) => parse_v2_source::<4>(payload),
        (V2_COMMAND_PROXY, V2_TCP_OVER_IPV6) => parse_v2_source::<16>(payload),
        _ => return Err(Error::Unsupported),
    };
    source.map(Some).ok_or(Error::Malformed)
}

/// Reads the source from a payload that contains two addresses of `N` bytes and two ports. Any
/// extensions after them are ignored.
fn parse_v2_source<const N: usize>(payload: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let (source, rest) = payload.split_first_chunk::<N>()?;
    let (_destination, rest) = rest.split_first_chunk::<N>()?;
    let [port_high, port_low, _, _] = *rest.first_chunk::<4>()?;
    let port = u16::from_be_bytes([port_high, port_low]);
    Some(SocketAddr::new(IpAddr::from(*source), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, payload: &[u8]) -> Vec<u8> {
        let length = u16::try_from(payload.len()).expect("a short payload");
        [
            V2_SIGNATURE,
            &[command, family],
            &length.to_be_bytes(),
            payload,
        ]
        .concat()
    }

    const IPV4_PAYLOAD: [u8; 12] = [10, 1, 7, 11, 10, 0, 0, 1, 0x0f, 0xa0, 0, 104];

    #[tokio::test]
    async fn valid_header_is_consumed_exactly() {
        let loopback = Ipv6Addr::LOCALHOST.octets();
        let ipv6_payload = [&loopback[..], &[0; 16], &[0x0f, 0xa0, 0, 104]].concat();
        let with_extension = [&IPV4_PAYLOAD[..], &[0x04, 0, 2, 0, 0]].concat();
        for (header, source) in [
            (
                b"PROXY TCP4 10.1.7.11 10.0.0.1 4000 104\r\n".to_vec(),
                Some("10.1.7.11:4000"),
            ),
            (
                b"PROXY TCP6 ::1 ::2 4000 104\r\n".to_vec(),
                Some("[::1]:4000"),
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (v2(0x21, 0x11, &IPV4_PAYLOAD), Some("10.1.7.11:4000")),
            (v2(0x21, 0x11, &with_extension), Some("10.1.7.11:4000")),
            (v2(0x21, 0x21, &ipv6_payload), Some("[::1]:4000")),
            (v2(0x20, 0x11, &IPV4_PAYLOAD), None),
        ] {
            let bytes = [&header[..], b"next"].concat();
            let mut stream = bytes.as_slice();
            let parsed = read_header(&mut stream).await.expect("a valid header");
            assert_eq!(parsed.map(|source| source.to_string()).as_deref(), source);
            assert_eq!(stream, b"next");
        }
    }

    #[tokio::test]
    async fn invalid_header_is_rejected() {
        let too_long = format!("PROXY UNKNOWN {}\r\n", "x".repeat(V1_BYTES_MAX));
        for header in [
            b"\x01\0\0\0\0\x44 an association request".to_vec(),
            b"PROXY TCP4 10.1.7.11 10.0.0.1 4000 104\n".to_vec(),
            b"PROXY TCP4 10.1.7.11 10.0.0.1 4000\r\n".to_vec(),
            b"PROXY TCP4 10.1.7.11 10.0.0.1 4000 104 1\r\n".to_vec(),
            b"PROXY TCP4 10.1.7.11 10.0.0.1 +400 104\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::2 4000 104\r\n".to_vec(),
            too_long.into_bytes(),
            v2(0x21, 0x11, &IPV4_PAYLOAD[..11]),
            v2(0x21, 0x12, &IPV4_PAYLOAD),
            v2(0x21, 0x00, &[]),
            v2(0x31, 0x11, &IPV4_PAYLOAD),
            v2(0x21, 0x11, &[0; V2_PAYLOAD_BYTES_MAX + 1]),
        ] {
            let error = read_header(&mut header.as_slice())
                .await
                .expect_err("an invalid header");
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{header:?}");
        }
    }
}
